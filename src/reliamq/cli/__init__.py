"""The command line `reliamq`.  The module `commands` lists its commands.

Exit codes: 0: all is well.  1: the command found something wrong, or the user said no.  2: arguments, input or settings
are wrong, or a server cannot be reached.  75: a worker process asks to be started again later.  130: interrupted.
"""
