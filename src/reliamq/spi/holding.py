"""The old name of `reliamq.parts.holding`, which still works."""

from reliamq.parts.holding import *  # noqa: F403
