"""Forwards the old module name to `reliamq.parts.chains`."""

from reliamq.parts.chains import *  # noqa: F403
