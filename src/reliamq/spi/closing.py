"""Forwards the old module name to `reliamq.parts.closing`."""

from reliamq.parts.closing import *  # noqa: F403
