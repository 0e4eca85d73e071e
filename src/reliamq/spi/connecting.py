"""The old name of `reliamq.parts.connecting`, which still works."""

from reliamq.parts.connecting import *  # noqa: F403
