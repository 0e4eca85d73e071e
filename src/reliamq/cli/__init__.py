"""The `reliamq` command line. The `commands` module lists all commands.

Exit codes:

- 0: Success.
- 1: The command found a problem, or the user declined a prompt.
- 2: The arguments, input or settings are invalid, or a server is unreachable.
- 75: A worker process asks its supervisor to restart it later.
- 130: Interrupted.
"""
