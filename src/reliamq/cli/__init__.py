"""The `reliamq` command line.

`commands` lists all commands, and has a module for each. `dev` and `proving` implement the two largest. `processes`
supervises the long-running ones, and `output` prints. The other modules start a command and load its application.

Exit codes:

- 0: Success.
- 1: The command found a problem, or the user declined a prompt.
- 2: The arguments, input or settings are invalid, or a server is unreachable.
- 75: A worker process asks its supervisor to restart it later.
- 130: Interrupted.
"""
