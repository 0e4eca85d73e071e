"""Forwards the old module name to `reliamq.parts.connecting`."""

from reliamq.parts.connecting import *  # noqa: F403
