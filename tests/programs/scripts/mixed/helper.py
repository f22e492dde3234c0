"""Each program has a module of this name. The test appends the line that sets `NAME`."""

NAME = ""
scale = ""
