"""Decides which call runs where. `Dispatcher._decide` in `core/dispatch/dispatcher.py` has the four steps.

| step | question | rules |
| --- | --- | --- |
| `order` | Whose call is next? | depth, priority, fair share |
| `filters` | Which executors may run it? | kind, isolation, pins, the reservation for short calls |
| `rank` | Which of them is best, and is it worth waiting for? | the policy |
| `batch` | How many calls go in this message? | run time, `chunksize`, `batch_size` |

The filters keep the guarantees, so a policy cannot override them. The other modules serve these steps:

| part | subject |
| --- | --- |
| `steps` | connects all of these |
| `deferral` | the calls that wait for the executors which their policy prefers |
| `preferences` | what a policy knows of a call: its inputs, its affinity and its failures |
| `meter` | how much executor time calls have used |
"""
