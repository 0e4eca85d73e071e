"""The old name of `reliamq.parts.shares`, which still works."""

from reliamq.parts.shares import *  # noqa: F403
