"""Code that most backends need, written once.  A backend may do without it, but not without `reliamq.spi`."""

import reliamq.spi  # noqa: F401  # first, because it offers some of these parts too
