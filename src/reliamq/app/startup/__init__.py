"""The startup sequence, which every entry point of an application runs.

`steps` is the list, `context` has what the steps share, and `sequence` runs them.
"""

from reliamq.app.startup.context import Startup as Startup
from reliamq.app.startup.roles import Role as Role
from reliamq.app.startup.sequence import run_steps as run_steps
