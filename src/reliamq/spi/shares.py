"""Forwards the old module name to `reliamq.parts.shares`."""

from reliamq.parts.shares import *  # noqa: F403
