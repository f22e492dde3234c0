"""What happens to a call between its acceptance and its result.

`call` is the record, `table` has the states, and `owner` handles the events. `dispatch` sends calls from the
`queue` to the executors' `sessions`, and `results` gives what comes back to `callers` and to the store.
"""
