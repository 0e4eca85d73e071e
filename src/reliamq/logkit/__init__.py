"""A kit that builds a complete backend on any broker that stores append-only logs.

A backend author implements the nine operations of `Log`, and a table of audit rules. `LogBackend` provides the rest.
"""

from reliamq.logkit.backend import JoiningLogBackend, LogBackend
from reliamq.logkit.contract import ERA, Extent, ForeignStream, Log, Note, PagedNotes, Record, Refused
from reliamq.logkit.settings import LogSettings

__all__ = ["Extent", "Log", "LogBackend", "LogSettings", "Note", "Record", "Refused"]
__all__ += ["ERA", "ForeignStream", "JoiningLogBackend", "PagedNotes"]
