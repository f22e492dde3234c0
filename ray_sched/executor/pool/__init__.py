"""The processes in which an executor runs functions. Each serves one program, and never another one.

| owner | has |
| --- | --- |
| the actor | the ports, the pins, the server of large results, and the sessions' ids. It runs no user code. |
| a process | its channel to the Ingress, its journal, its functions, and the calls that it has got |
| the fork server | nothing but the executor's imported modules. The executors of a kind on a node share it. |

| if this dies | then |
| --- | --- |
| a process | The actor kills its subprocesses, and starts a successor, which reports from the journal. |
| the actor | The kernel kills its processes. The next actor starts a successor for each journal. |
| the fork server | The processes go on. The next start of a process starts another server. |

A successor starts at once. It starts with a backoff if its predecessors keep dying without a call.

| module | content |
| --- | --- |
| `front` | in the actor: passes work on to the processes, and merges what they know |
| `processes` | in the actor: starts and retires the processes |
| `pins` | in the actor: finds the process for a pin, and for a message of Cloudburst's protocol |
| `own_functions` | in a process: refuses the functions of other programs |
| `program_process`, `process_reports` | the main function of a process; where its reports go |
| `control` | the messages between the actor and a process |
| `forks`, `fork_server`, `turn` | how a process starts; which process may run a function now |
"""
