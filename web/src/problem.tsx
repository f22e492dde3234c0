import { createContext } from "preact";
import { useContext } from "preact/hooks";
import { number } from "./format";

interface Props {
  title: string;
  detail?: string;
  traceback?: string;
}

export const ProblemBox = ({ title, detail, traceback }: Props) => (
  <div class="card problem" role="alert">
    <strong>{title}</strong>
    {detail && <p>{detail}</p>}
    {traceback && <pre>{traceback}</pre>}
  </div>
);

/** Whether the top of the page reports an outage. */
export const HasOutage = createContext(false);

/** Why a part of the page could not be read. Nothing during an outage, which is reported once. */
export const ReadProblem = (problem: Props) => (useContext(HasOutage) ? null : <ProblemBox {...problem} />);

/** A number that is red unless it is 0. */
export const Errors = ({ count }: { count: number }) => <span class={count ? "red" : undefined}>{number(count)}</span>;
