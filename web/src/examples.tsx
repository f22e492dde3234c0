/** Code for people who have no functions or DAGs yet. */

import { useState } from "preact/hooks";

const connect = (group: string) => `import ray_sched

client = ray_sched.connect(${group === "127.0.0.1" ? "" : JSON.stringify(group)})`;

export const FirstFunction = ({ group }: { group: string }) => (
  <section class="card hello">
    <h2>Create your first function</h2>
    <p>Run this in Python. The function appears here, and you can call it from this page.</p>
    <Code>{`${connect(group)}


def square(x: int) -> int:
    return x * x


remote = client.function(square, name="square")
print(remote(12).result())`}</Code>
  </section>
);

export const FirstDag = ({ group }: { group: string }) => (
  <section class="card hello">
    <h2>Create a DAG of functions</h2>
    <p>A DAG passes results directly between functions, without a round trip through your program.</p>
    <Code>{`${connect(group)}
client.function(lambda x: x + 1, name="increase")
client.function(lambda x: x * x, name="square")
client.register_dag("pipeline", ["increase", "square"], [("increase", "square")])
print(client.call_dag("pipeline", {"increase": [1]}).result())`}</Code>
  </section>
);

export function Code({ children }: { children: string }) {
  const [copied, setCopied] = useState(false);
  // Browsers have a clipboard only for HTTPS and for this machine.
  const copy = () => navigator.clipboard.writeText(children).then(() => setCopied(true));
  return (
    <div class="code">
      <pre>{children}</pre>
      {isSecureContext && (
        <button type="button" onClick={copy}>
          {copied ? "Copied" : "Copy"}
        </button>
      )}
    </div>
  );
}
