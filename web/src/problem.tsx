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

/** A number that is red unless it is 0. */
export const Errors = ({ count }: { count: number }) => <span class={count ? "red" : undefined}>{number(count)}</span>;
