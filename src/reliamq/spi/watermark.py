"""The old name of `reliamq.parts.watermark`, which still works."""

from reliamq.parts.watermark import *  # noqa: F403
