"""The old name of `reliamq.parts.chains`, which still works."""

from reliamq.parts.chains import *  # noqa: F403
