"""The operators' page: what waits, what failed and why, and the means to replay, drop and pause.

It stores nothing.  What it shows comes from broker and database, and is kept in memory only to answer quickly.
"""

from reliamq.spi import MissingExtra

try:
    import jinja2  # noqa: F401  # a missing one is said here, once
    import starlette  # noqa: F401
except ModuleNotFoundError as error:
    raise MissingExtra("ui", error.name or "", "pip install 'reliamq[ui]'") from error

from reliamq.ui.page import Page as Page

__all__ = ["Page"]
