"""Optional building blocks for backends. Only `reliamq.spi` is required."""

import reliamq.spi  # noqa: F401  # imported first, because it re-exports some of these modules' names
