"""The old name of `reliamq.parts.window`, which still works."""

from reliamq.parts.window import *  # noqa: F403
