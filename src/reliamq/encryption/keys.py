"""Reads, validates and caches encryption keys. No error and no repr contains a key, or text that may be one."""

from __future__ import annotations

import base64
import os
import re
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from math import inf
from pathlib import Path

from reliamq.runtime.text import decode_file
from reliamq.spi import ConfigurationError

__all__ = [
    "KEY_BYTES",
    "KEY_ID",
    "Entries",
    "Key",
    "KeyCache",
    "KeysUnavailable",
    "entries_of",
    "read_file",
    "read_variable",
]

KEY_BYTES = 32
KEY_ID = re.compile(r"[A-Za-z0-9._-]{1,32}")  # shorter than a key in Base64, so that a key is never taken for an id
MAX_FILE_BYTES = 65_536
RELOAD_SECONDS = 5.0
FORMAT = "write each key as id:key, such as 2026a:$(openssl rand -base64 32)"

type Entries = Iterable[tuple[object, object]]
"""The id and the secret of each key, before validation."""


class _InvalidKeys(Exception):
    """The keys cannot be used. The text is safe to show."""


class _FunctionFailed(_InvalidKeys):
    """The user's function raised an exception."""


class KeysUnavailable(ConfigurationError):
    """The function that supplies the keys has failed, as it does during an outage of a key service."""


@dataclass(frozen=True, slots=True)
class Key:
    """A key and its id."""

    id: str
    secret: bytes = field(repr=False)


class KeyCache:
    """The keys of one source, which is read on first use. Any thread may use it.

    Args:
        source: Describes the source, for errors.
        read: Returns its entries.

    Attributes:
        outage: Why the source may have keys that are not cached: the last reload has failed or not finished.
    """

    def __init__(self, source: str, read: Callable[[], Entries]) -> None:
        self.source = source
        self.outage: str | None = None
        self._read = read
        self._keys: dict[str, Key] = {}
        self._lock = threading.Lock()
        self._reloaded_at = -inf

    def load(self) -> Mapping[str, Key]:
        """Return the keys by id, starting with the one that encrypts. Raises ConfigurationError."""
        if not self._keys:
            with self._lock:
                self._keys = self._keys or self._read_keys()
        return self._keys

    def claim_reload(self) -> bool:
        """Return True at most once every few seconds. The caller should then call `reload`."""
        now = time.monotonic()
        if now < self._reloaded_at + RELOAD_SECONDS:
            return False

        self._reloaded_at = now
        self.outage = self.outage or f"the encryption keys are still being loaded from {self.source}"
        return True

    def reload(self) -> None:
        """Add the keys that the source has gained. The known keys stay as they are, also after an error."""
        try:
            keys = self._read_keys()
        except ConfigurationError as error:
            self.outage = str(error)
        else:
            self._keys = {**self._keys, **keys, **self._keys}
            self.outage = None

    def _read_keys(self) -> dict[str, Key]:
        try:
            return _validate(self._read())
        except _InvalidKeys as error:
            reason = str(error)
            kind = KeysUnavailable if isinstance(error, _FunctionFailed) else ConfigurationError

        # Outside the except block, because error trackers would send the local variables of the original error
        raise kind(f"cannot load the encryption keys from {self.source}: {reason}")


def entries_of(keys: Mapping[str, bytes | str] | Callable[[], Mapping[str, bytes | str]]) -> Entries:
    """Return the entries of a mapping, or of the mapping that a function returns."""
    try:
        mapping = keys() if callable(keys) else keys
    except Exception as error:  # raised by the user's function; its text may quote a key
        raise _FunctionFailed(f"it raised {type(error).__qualname__}") from error

    if not isinstance(mapping, Mapping):
        raise _InvalidKeys(f"it must return a dict of keys by id, not {type(mapping).__name__}")
    return mapping.items()


def read_variable(name: str) -> Entries:
    """Return the entries in an environment variable."""
    if name not in os.environ:
        raise _InvalidKeys(f"it is not set; {FORMAT}")
    return _parse(os.environ[name])


def read_file(path: Path) -> Entries:
    """Return the entries in a file."""
    try:
        with path.open("rb") as file:
            data = file.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        raise _InvalidKeys(error.strerror or type(error).__name__) from error

    if len(data) > MAX_FILE_BYTES:
        raise _InvalidKeys(f"it is larger than {MAX_FILE_BYTES} bytes")
    return _parse(decode_file(data, errors="replace"))


def _parse(text: str) -> Entries:
    """Split text into entries, which commas or line breaks separate. `#` starts a comment."""
    lines = (line.partition("#")[0] for line in text.splitlines())
    entries = [entry for line in lines for entry in line.split(",") if entry.strip()]

    for number, entry in enumerate(entries, start=1):
        key_id, colon, secret = entry.partition(":")
        if not colon:
            raise _InvalidKeys(f"key number {number} has no id; {FORMAT}")
        yield key_id.strip(), secret


def _validate(entries: Entries) -> dict[str, Key]:
    keys: dict[str, Key] = {}
    for number, (key_id, secret) in enumerate(entries, start=1):
        if not (isinstance(key_id, str) and KEY_ID.fullmatch(key_id)):
            raise _InvalidKeys(f"the id of key number {number} must be 1 to 32 letters, digits, '.', '_' and '-'")
        if key_id in keys:
            raise _InvalidKeys(f"there are two keys with id '{key_id}'; give each key a new id")

        decoded = _decode_base64(secret) if isinstance(secret, str) else secret
        if not (isinstance(decoded, bytes) and len(decoded) == KEY_BYTES):
            raise _InvalidKeys(
                f"key number {number} must be {KEY_BYTES} random bytes, or their Base64 as text; "
                "create one with: openssl rand -base64 32"
            )
        keys[key_id] = Key(key_id, decoded)

    if not keys:
        raise _InvalidKeys("there is no key")
    return keys


def _decode_base64(text: str) -> bytes | None:
    """Decode standard or URL-safe Base64, with or without padding. Return None if the text is neither."""
    digits = text.strip().rstrip("=").replace("-", "+").replace("_", "/")
    try:
        return base64.b64decode(digits + "=" * (-len(digits) % 4), validate=True)
    except ValueError:
        return None
