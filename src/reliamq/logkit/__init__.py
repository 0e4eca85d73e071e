"""A kit that makes a whole backend out of a broker that keeps logs.

An author writes the nine calls of `Log` and a table of audit rules.  `LogBackend` adds everything else.
"""

from reliamq.logkit.backend import JoiningLogBackend, LogBackend
from reliamq.logkit.contract import ERA, Extent, ForeignStream, Log, Note, PagedNotes, Record, Refused
from reliamq.logkit.settings import LogSettings

__all__ = ["Extent", "Log", "LogBackend", "LogSettings", "Note", "Record", "Refused"]
__all__ += ["ERA", "ForeignStream", "JoiningLogBackend", "PagedNotes"]
