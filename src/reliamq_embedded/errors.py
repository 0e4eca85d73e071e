"""Translates SQLite and disk errors into reliamq's errors and message outcomes.

Each error distinguishes "certainly not stored" from "possibly stored", and names the file, the cause and the fix.
"""

from __future__ import annotations

import errno
import sqlite3

from reliamq.spi import BrokerUnavailable, ConfigurationError, InDoubt, Outcome, Rejection, RejectionReason

__all__ = ["StoreFailure", "failure_of", "opening_error"]

_FULL = "the disk is full or the file has reached its size limit; nothing was stored. Free space, or raise max_bytes."
_LOCKED = "another process holds the file's write lock; stop it, or wait."
_REMEDIES: dict[int, str] = {
    sqlite3.SQLITE_BUSY: _LOCKED,
    sqlite3.SQLITE_LOCKED: _LOCKED,
    sqlite3.SQLITE_CANTOPEN: "the file cannot be opened or created; check that its folder exists and is writable.",
    sqlite3.SQLITE_READONLY: "the file or its folder is read-only; the broker needs to write to both.",
    sqlite3.SQLITE_PERM: "this user has no permission to write the file; check its owner and mode.",
    sqlite3.SQLITE_NOTADB: "the file is not a SQLite database; use another path. The file was not modified.",
    sqlite3.SQLITE_CORRUPT: "the file is corrupt; make a copy and recover it (sqlite3 FILE .recover).",
    sqlite3.SQLITE_IOERR: "an I/O error occurred; check the disk and the system log.",
}


class StoreFailure(BrokerUnavailable):
    """The broker's file could not be opened, read or written.

    Attributes:
        reason: Why the write was rejected, or None if it is in doubt.
    """

    def __init__(
        self, url: str, reason: RejectionReason | None, detail: str, cause: BaseException | None = None
    ) -> None:
        super().__init__(url, detail)
        self.reason = reason
        self.__cause__ = cause

    def outcome(self, message_id: str) -> Outcome:
        """Return the failure as the outcome of one message (P2)."""
        if self.reason is None:
            return InDoubt(message_id, self.detail, self.__cause__)
        return Rejection(message_id, self.reason, self.detail, self.__cause__)


def failure_of(error: sqlite3.Error | OSError, url: str, path: str, *, committing: bool) -> StoreFailure:
    """Classify a failed write as rejected or in doubt. `committing` is true if `COMMIT` itself failed."""
    if _is_full(error):
        return StoreFailure(url, RejectionReason.STORAGE_FULL, f"{path}: {_FULL}", error)

    # After an I/O error in COMMIT, the last page may or may not be on disk. Any earlier failure is rolled back.
    if committing and _primary_code(error) != sqlite3.SQLITE_BUSY:
        return StoreFailure(url, None, f"{_text(error, path)} The commit may or may not be on the disk.", error)

    return StoreFailure(url, RejectionReason.UNAVAILABLE, _text(error, path), error)


def opening_error(error: sqlite3.Error | OSError, url: str, path: str) -> ConfigurationError | StoreFailure:
    """Return the error for a file that cannot be opened: `StoreFailure` if retrying may help."""
    if _primary_code(error) == sqlite3.SQLITE_NOTADB:
        return ConfigurationError(f"{url}: {_text(error, path)}")
    return failure_of(error, url, path, committing=False)


def _primary_code(error: BaseException) -> int:
    code = getattr(error, "sqlite_errorcode", None)
    return sqlite3.SQLITE_ERROR if code is None else code & 0xFF


def _is_full(error: BaseException) -> bool:
    if isinstance(error, OSError):
        return error.errno in (errno.ENOSPC, errno.EDQUOT)
    return _primary_code(error) == sqlite3.SQLITE_FULL


def _text(error: BaseException, path: str) -> str:
    if isinstance(error, OSError):
        return f"{path}: {error.strerror or error}; the broker's folder must exist and be writable."
    return f"{path}: {error}; {_REMEDIES.get(_primary_code(error), 'see the cause.')}"
