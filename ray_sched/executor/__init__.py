"""The parts of the Executor actor, which runs functions.

`io` receives and answers, `run` runs calls, `code` loads functions, `state` has the functions' library, and
`process` watches memory and child processes. The decisions are in `core.runs`. From `client`, this
package imports only what functions use.
"""
