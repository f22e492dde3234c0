"""A running call, as its function and its program see it. Clients and executors share this folder.

`nesting` and `current_call` say which call a thread works for. `served` and `around` wrap its function. The
other modules are what a call carries besides its values: futures among its arguments, its span, warnings and
errors.
"""
