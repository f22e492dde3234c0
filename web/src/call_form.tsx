import { useEffect, useRef, useState } from "preact/hooks";
import { Problem, act } from "./connection";
import { Code } from "./examples";
import { duration } from "./format";
import { ProblemBox } from "./problem";

interface Result {
  type: string;
  body: Blob;
  text: string;
  took_ms: number;
}

interface Props {
  /** `functions/NAME` or `dags/NAME`. */
  path: string;
  hint: string;
  example: unknown;
}

/** Calls a function or a DAG with JSON, and shows what comes back. */
export function CallForm({ path, hint, example }: Props) {
  const [given, setGiven] = useState(JSON.stringify(example));
  const [running, setRunning] = useState(false);
  const [result, setResult] = useState<Result | Problem>();

  const submit = async (event: Event) => {
    event.preventDefault();
    if (running) return;
    setRunning(true);
    setResult(await call(path, given).catch((problem: Problem) => problem));
    setRunning(false);
  };
  const submitByKey = (event: KeyboardEvent & { currentTarget: HTMLTextAreaElement }) => {
    if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) event.currentTarget.form!.requestSubmit();
  };

  return (
    <form class="card call" onSubmit={submit}>
      <label>
        Arguments <small class="muted">{hint}</small>
        <textarea
          rows={3}
          spellcheck={false}
          value={given}
          onInput={(event) => setGiven(event.currentTarget.value)}
          onKeyDown={submitByKey}
        />
      </label>
      <button class="main" aria-disabled={running}>
        {running ? "Running…" : "Call"}
      </button>
      <div role="status">
        {result instanceof Problem ? <ProblemBox {...result} /> : result && <ResultBox {...result} />}
      </div>
      <details>
        <summary>Call it from a shell</summary>
        <Code>{`curl ${new URL(path, document.baseURI)} \\
  -H "Authorization: Bearer $TOKEN" --json '${given.replaceAll("'", "'\\''")}'`}</Code>
      </details>
    </form>
  );
}

async function call(path: string, given: string): Promise<Result> {
  try {
    JSON.parse(given);
  } catch (error) {
    throw new Problem("The arguments are not valid JSON", (error as Error).message);
  }
  const began = performance.now();
  const response = await act("POST", path, { json: given, isLong: true });
  const body = await response.blob();
  return { type: body.type, body, text: await body.text(), took_ms: performance.now() - began };
}

function ResultBox({ type, body, text, took_ms }: Result) {
  return (
    <div class="result">
      <small class="muted">Result after {duration(took_ms)}</small>
      {type.startsWith("image/") ? (
        <Picture image={body} />
      ) : /json|text/.test(type) ? (
        <pre>{text}</pre>
      ) : (
        <p>
          <a href={URL.createObjectURL(body)} download="result">
            Download {body.size.toLocaleString("en")} bytes
          </a>
        </p>
      )}
    </div>
  );
}

/** An image, drawn: a strict Content-Security-Policy forbids `<img>` from memory. */
function Picture({ image }: { image: Blob }) {
  const canvas = useRef<HTMLCanvasElement>(null);
  useEffect(() => {
    createImageBitmap(image).then((bitmap) => {
      Object.assign(canvas.current!, { width: bitmap.width, height: bitmap.height });
      canvas.current!.getContext("2d")!.drawImage(bitmap, 0, 0);
    });
  }, [image]);
  return <canvas ref={canvas} role="img" aria-label="The resulting image" />;
}
