"""The dashboard: shows consumer lag and failed messages, and lets operators replay, drop and pause.

The dashboard stores nothing. It reads everything from the broker and the database, and caches it only in memory.
"""

from reliamq.spi import MissingExtra

try:
    import jinja2  # noqa: F401  # report a missing extra here, once
    import starlette  # noqa: F401
except ModuleNotFoundError as error:
    raise MissingExtra("ui", error.name or "", "pip install 'reliamq[ui]'") from error

from reliamq.ui.page import Page as Page

__all__ = ["Page"]
