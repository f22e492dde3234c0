import type { ComponentChildren } from "preact";
import { useContext, useState } from "preact/hooks";
import type { Problem } from "./connection";
import { IsGone } from "./live_list";

interface Props {
  /** Several buttons have the same text. This is what screen readers add to it. */
  of?: string;
  act: () => Promise<unknown>;
  isEnabled?: boolean;
  children: ComponentChildren;
}

/** A button that sends one request at a time, and shows the problem of the last one. */
export function ActionButton({ of, act, isEnabled = true, children }: Props) {
  const [problem, setProblem] = useState<Problem>();
  const [isBusy, setIsBusy] = useState(false);
  const isGone = useContext(IsGone);
  const isReady = isEnabled && !isBusy && !isGone;
  const onClick = async ({ currentTarget, detail: clicks }: { currentTarget: HTMLElement; detail: number }) => {
    if (clicks) currentTarget.blur(); // the focus would hold the list after the pointer has left
    if (!isReady || clicks > 1) return;
    setProblem(undefined);
    setIsBusy(true);
    await act().catch(setProblem);
    setIsBusy(false);
  };
  // A `disabled` button would lose the focus.
  return (
    <span class="action">
      <button type="button" aria-disabled={!isReady} aria-label={of && `${children} ${of}`} onClick={onClick}>
        {children}
      </button>
      {problem && (
        <small class="red" role="alert">
          {problem.detail || problem.title}
        </small>
      )}
    </span>
  );
}
