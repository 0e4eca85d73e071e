"""Forwards the old module name to `reliamq.parts.watermark`."""

from reliamq.parts.watermark import *  # noqa: F403
