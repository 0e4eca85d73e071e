"""Forwards the old module name to `reliamq.parts.presence`."""

from reliamq.parts.presence import *  # noqa: F403
