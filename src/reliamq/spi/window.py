"""Forwards the old module name to `reliamq.parts.window`."""

from reliamq.parts.window import *  # noqa: F403
