"""A TLS context that reloads its CA, certificate and key when their files change."""

from __future__ import annotations

import hashlib
import logging
import ssl
import threading
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any, Self

from reliamq.parts.connecting import tls_context
from reliamq.spi.errors import ConfigurationError

__all__ = ["ReloadingContext", "placeholder_ssl_context", "reloading_ssl_context"]

logger = logging.getLogger("reliamq.backends")


class ReloadingContext(ssl.SSLContext):
    """A client context that delegates each new connection to a context with the current content of its files.

    If the files cannot be loaded, as when only one of certificate and key has been renewed, connections use the
    previous context until they can. Loading into a context in place would not do: a failed load leaves it without a
    usable key, and a CA cannot be removed from it.

    Options that are set on this object have no effect. Set them in `load`.

    Args:
        load: Creates a context from the files. An error of the first call propagates.
        paths: The files that `load` reads.
    """

    def __new__(cls, load: Callable[[], ssl.SSLContext], paths: Iterable[str]) -> Self:
        return super().__new__(cls, ssl.PROTOCOL_TLS_CLIENT)

    def __init__(self, load: Callable[[], ssl.SSLContext], paths: Iterable[str]) -> None:
        self._load = load
        self._paths = tuple(paths)
        self._lock = threading.Lock()
        self._loaded_digests = self._digests()  # before loading, so that a change in between causes another load
        self._failed_digests: list[bytes | None] | None = None
        self._context = load()

    def current(self) -> ssl.SSLContext:
        """Return the context for a new connection."""
        with self._lock:
            digests = self._digests()
            if digests != self._loaded_digests:
                self._reload(digests)
            return self._context

    def wrap_bio(self, *arguments: Any, **options: Any) -> ssl.SSLObject:
        return self.current().wrap_bio(*arguments, **options)

    def wrap_socket(self, *arguments: Any, **options: Any) -> ssl.SSLSocket:
        return self.current().wrap_socket(*arguments, **options)

    def _reload(self, digests: list[bytes | None]) -> None:
        try:
            self._context = self._load()
        except (ConfigurationError, OSError) as error:
            if digests != self._failed_digests:
                logger.warning("TLS files have changed but cannot be loaded; using the previous ones: %s", error)
            self._failed_digests = digests
        else:
            logger.info("reloaded the TLS files %s", ", ".join(self._paths))
            self._loaded_digests = digests
            self._failed_digests = None

    def _digests(self) -> list[bytes | None]:
        # Size and modification time would miss a renewal that preserves both
        return [_digest_of(path) for path in self._paths]


def _digest_of(path: str) -> bytes | None:
    try:
        with open(path, "rb") as file:
            return hashlib.sha256(file.read()).digest()
    except OSError:  # loading reports it
        return None


@dataclass(frozen=True, slots=True)
class _Files:
    url: str
    ca_file: str | None
    cert_file: str | None
    key_file: str | None


def placeholder_ssl_context() -> ssl.SSLContext:
    """Return a context that trusts no server, for plain HTTP. It saves httpx the time to load the CA certificates."""
    return ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


def reloading_ssl_context(
    url: str, *, ca_file: str | None = None, cert_file: str | None = None, key_file: str | None = None
) -> ssl.SSLContext:
    """Return a context that verifies the server, and uses the current content of the files for each new connection.

    Keep it for the life of the process. A new one has no previous files to fall back on during a renewal.

    Args:
        url: The server's URL without secrets, for errors.
        ca_file: The certificate authorities to trust. If None, those of the system are used.
        cert_file: The client certificate.
        key_file: Its private key, unless that is in `cert_file`.

    Raises:
        ConfigurationError: A certificate or a key cannot be used.
    """
    load = partial(tls_context, _Files(url, ca_file, cert_file, key_file))
    paths = [path for path in (ca_file, cert_file, key_file) if path is not None]
    return ReloadingContext(load, paths) if paths else load()
