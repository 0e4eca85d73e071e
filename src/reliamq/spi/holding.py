"""Forwards the old module name to `reliamq.parts.holding`."""

from reliamq.parts.holding import *  # noqa: F403
