"""The old name of `reliamq.parts.closing`, which still works."""

from reliamq.parts.closing import *  # noqa: F403
