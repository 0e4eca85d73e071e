"""The old name of `reliamq.parts.presence`, which still works."""

from reliamq.parts.presence import *  # noqa: F403
