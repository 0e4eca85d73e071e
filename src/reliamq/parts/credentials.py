"""Passwords and tokens that change while a process runs: the settings `password_file` and `credentials`.

A client asks its `CredentialSource` for each new connection, and reports the server's verdict with `accepted` or
`rejected`. Until a source has worked once, a mistake is a `ConfigurationError`. Afterwards every failure is an outage.
"""

from __future__ import annotations

import asyncio
import importlib
import inspect
import logging
import os
import re
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial, reduce

from reliamq.runtime.masking import masked
from reliamq.runtime.text import decode_file
from reliamq.spi.errors import BrokerUnavailable, ConfigurationError

__all__ = [
    "PASSWORD_SETTINGS",
    "SOURCE_SETTINGS",
    "CredentialSource",
    "Credentials",
    "CredentialsUnavailable",
    "Provider",
    "RejectedLogin",
    "check_provider",
    "reporting_login",
]

logger = logging.getLogger("reliamq.backends")

SOURCE_SETTINGS = ("password_file", "credentials")
PASSWORD_SETTINGS = ("password", *SOURCE_SETTINGS)
"""The settings that supply a password. They exclude each other."""
TIMEOUT_SECONDS = 10.0
MAX_FILE_BYTES = 64 * 1024
REFRESH_AFTER = 0.75
"""The fraction of their lifetime for which credentials are cached. Some servers reject a token that expires soon."""

_FUNCTION_PATH = re.compile(r"[^\W\d]\w*(\.\w+)*:[^\W\d]\w*(\.\w+)*")
_TIMESTAMPS = (1e9, 1e11)  # a duration is below this range, and a timestamp in milliseconds is above it


@dataclass(frozen=True, slots=True)
class Credentials:
    """The result of a `credentials` function. A function that has only a password may return it as a string.

    Attributes:
        password: The password or token.
        user: The user name, if it changes too. If None, the configured user is used.
        expires_at: When the password expires, as a Unix timestamp in seconds. The credentials are then cached for
            three quarters of their lifetime. If None, the function is called for each new connection.

    Raises:
        ConfigurationError: A value is invalid.
    """

    password: str = field(repr=False)
    user: str | None = field(default=None, kw_only=True)
    expires_at: float | None = field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        if not _is_text(self.password):
            raise ConfigurationError("the password must be a string of printable characters that is not empty")
        if self.user is not None and not _is_text(self.user):
            raise ConfigurationError("the user must be None, or a string of printable characters that is not empty")
        if self.expires_at is not None and not _is_timestamp(self.expires_at):
            raise ConfigurationError("expires_at must be a Unix timestamp in seconds, such as time.time() + 900")


Provider = Callable[[], str | Credentials | Awaitable[str | Credentials]]
"""A plain or async function that returns the current password or credentials."""


class CredentialsUnavailable(ConnectionError):
    """The credentials cannot be obtained now. This is an outage: the caller retries, and counts no attempt."""


class RejectedLogin(CredentialsUnavailable):
    """A server is reachable, but rejects the credentials from a source that has worked before."""


def check_provider(value: object) -> str | Provider | None:
    """Validate the setting `credentials` without importing anything. The ValueError does not show the value."""
    if value is None or callable(value):
        return value
    if isinstance(value, str) and _FUNCTION_PATH.fullmatch(value):
        return value
    raise ValueError("must be a function, or its name as MODULE:FUNCTION, such as shop.secrets:password")


@dataclass(frozen=True, slots=True)
class _Call:
    """A running call of a provider, which concurrent connections share."""

    result: Future[Credentials]
    loop: asyncio.AbstractEventLoop | None
    deadline: float


class CredentialSource:
    """Supplies the current credentials from a file or a function. It is thread-safe, and creating it does no I/O.

    A plain function runs in a thread. An async function runs in the caller's event loop, or in a temporary one for
    `get_blocking`. Both have a time limit.

    Args:
        password_file: A file that holds only the password.
        credentials: A function, or its name as `module:function`. Give exactly one of the two arguments.

    Attributes:
        name: Describes the source in errors.
        was_accepted: Whether a server has ever accepted credentials from this source.
    """

    def __init__(
        self, *, password_file: str | os.PathLike[str] | None = None, credentials: str | Provider | None = None
    ) -> None:
        self._provider: str | Provider
        if password_file is not None and credentials is None:
            self.name = f"'password_file' ({os.fspath(password_file)})"
            self._provider = partial(_read_password, os.path.abspath(password_file))
        elif credentials is not None and password_file is None:
            self.name = f"the 'credentials' function {_name_of(credentials)}"
            self._provider = credentials
        else:
            raise ConfigurationError("set either 'password_file' or 'credentials'")

        self.was_accepted = False
        self._is_file = password_file is not None
        self._lock = threading.Lock()
        self._call: _Call | None = None
        self._latest: Credentials | None = None
        self._refresh_at = 0.0
        self._is_rejected = False
        self._is_failing = False

    @classmethod
    def of(
        cls, password_file: str | os.PathLike[str] | None, credentials: str | Provider | None
    ) -> CredentialSource | None:
        """Return the source for the two settings, or None if neither is set."""
        if password_file is None and credentials is None:
            return None
        return cls(password_file=password_file, credentials=credentials)

    def __repr__(self) -> str:
        return f"<CredentialSource: {self.name}>"

    async def get(self) -> Credentials:
        """Return the credentials for a new connection.

        If the source fails, the previous credentials are returned for as long as they may be valid: those from a file
        until a server rejects them, and those with an expiry until then.

        Raises:
            CredentialsUnavailable: The source failed or timed out.
            ConfigurationError: The source has never worked, and cannot work as it is configured.
        """
        if (cached := self._cached()) is not None:
            return cached

        call = self._join_call(asyncio.get_running_loop())
        try:
            async with asyncio.timeout(call.deadline - time.monotonic()):
                return await asyncio.wrap_future(call.result)
        except TimeoutError:
            failure = self._timed_out()
        return self._fall_back(failure)

    def get_blocking(self) -> Credentials:
        """Like `get`, for a thread without an event loop."""
        if (cached := self._cached()) is not None:
            return cached

        call = self._join_call(None)
        try:
            return call.result.result(call.deadline - time.monotonic())
        except TimeoutError:
            failure = self._timed_out()
        return self._fall_back(failure)

    def accepted(self) -> None:
        """Record that a server has accepted the credentials."""
        self.was_accepted = True

    def rejected(self) -> None:
        """Record that a server has rejected the credentials, so that the next connection gets new ones.

        If `was_accepted` is true, the caller treats the rejection as an outage, because a rotation may be in progress.
        """
        self._is_rejected = True

    def rejection(self, detail: str) -> str:
        """Return the text of the error for a rejected login. `detail` is the server's reply."""
        return f"authentication failed with the credentials from {self.name}: {detail}"

    def failure(self, text: str) -> ConfigurationError | CredentialsUnavailable:
        """Return the error for credentials that do not work: an outage if earlier ones did, and otherwise a mistake."""
        return CredentialsUnavailable(text) if self.was_accepted else ConfigurationError(text)

    def _cached(self) -> Credentials | None:
        return None if self._is_rejected or time.time() >= self._refresh_at else self._latest

    def _join_call(self, loop: asyncio.AbstractEventLoop | None) -> _Call:
        """Return the running call, or start one. A call that has timed out is abandoned."""
        if isinstance(self._provider, str):  # not in the thread, where it would deadlock with an import in progress
            self._provider = _import_function(self._provider)

        with self._lock:
            call = self._call
            if call is None or call.result.done() or call.loop is not loop or time.monotonic() >= call.deadline:
                call = _Call(Future(), loop, time.monotonic() + TIMEOUT_SECONDS)
                call.result.set_running_or_notify_cancel()  # so that a cancelled caller does not cancel the others
                # A daemon, because a function that hangs must not keep the process from exiting
                thread = threading.Thread(
                    target=self._run, args=(self._provider, call), name="reliamq-credentials", daemon=True
                )
                thread.start()
                self._call = call
            return call

    def _run(self, provider: Provider, call: _Call) -> None:
        try:
            call.result.set_result(self._fetch(provider, call))
        except (CredentialsUnavailable, ConfigurationError) as error:
            call.result.set_exception(error)

    def _fetch(self, provider: Provider, call: _Call) -> Credentials:
        # The provider's exception is not chained. It may quote a secret, and a backend that inspects causes would
        # take the issuer's network error for its own.
        failure: Exception
        try:
            credentials = _call_provider(provider, call.loop)
        except ConfigurationError as error:
            kind = ConfigurationError if self._latest is None else CredentialsUnavailable
            failure = kind(f"{self.name}: {error}")
        except BaseException as error:  # even SystemExit, which would otherwise end only this thread
            failure = CredentialsUnavailable(f"{self.name} failed: {type(error).__name__}: {masked(str(error))}")
        else:
            if time.monotonic() < call.deadline:  # a later call may have newer credentials
                self._remember(credentials)
            return credentials
        return self._fall_back(failure)

    def _remember(self, credentials: Credentials) -> None:
        now = time.time()
        lifetime = 0.0 if credentials.expires_at is None else credentials.expires_at - now

        self._latest = credentials
        self._refresh_at = now + lifetime * REFRESH_AFTER if lifetime > 0 else 0.0
        self._is_rejected = False
        self._is_failing = False

    def _fall_back(self, failure: Exception) -> Credentials:
        """Return the previous credentials if they may still be valid. Otherwise raise `failure`."""
        latest = self._latest
        if latest is None or self._is_rejected:
            raise failure
        if not self._is_file and time.time() >= (latest.expires_at or 0.0):
            raise failure

        if not self._is_failing:
            self._is_failing = True
            logger.warning("%s; using the previous credentials", failure)
        return latest

    def _timed_out(self) -> Exception:
        return CredentialsUnavailable(f"{self.name} did not return credentials within {TIMEOUT_SECONDS:g} s")


@contextmanager
def reporting_login(
    source: CredentialSource | None, url: str, is_rejection: Callable[[Exception], bool]
) -> Iterator[None]:
    """Tell a source, if there is one, whether the block has logged in to a broker. Other errors propagate.

    Args:
        source: The source of the credentials that the block uses.
        url: The broker's URL without secrets, for errors.
        is_rejection: Whether an error of the client means that the broker rejected the credentials.

    Raises:
        BrokerUnavailable: The login was rejected, and an earlier one was accepted. A rotation may be in progress.
        ConfigurationError: The login was rejected, and none has ever been accepted.
    """
    try:
        yield
    except Exception as error:
        if source is None or not is_rejection(error):
            raise
        source.rejected()
        detail = source.rejection(str(error))
        if source.was_accepted:
            raise BrokerUnavailable(url, detail) from error
        raise ConfigurationError(f"{url}: {detail}") from error

    if source is not None:
        source.accepted()


def _call_provider(provider: Provider, loop: asyncio.AbstractEventLoop | None) -> Credentials:
    """Call a provider from a thread, and validate its result. An awaitable result is awaited in `loop`."""
    result: object = provider()
    if inspect.isawaitable(result):
        result = _await_from_thread(result, loop)

    if isinstance(result, str):
        return Credentials(result)
    if not isinstance(result, Credentials):
        raise ConfigurationError(f"it returned {type(result).__name__}; return a string or reliamq.Credentials")
    return result


def _await_from_thread(awaitable: Awaitable[object], loop: asyncio.AbstractEventLoop | None) -> object:
    limited = asyncio.wait_for(awaitable, TIMEOUT_SECONDS)
    try:
        if loop is None:
            return asyncio.run(limited)
        # The timeout ends this thread if the loop has stopped
        return asyncio.run_coroutine_threadsafe(limited, loop).result(2 * TIMEOUT_SECONDS)
    finally:
        # If the loop was closed first, Python would warn that these were never awaited
        for coroutine in (limited, awaitable):
            if inspect.iscoroutine(coroutine) and inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED:
                coroutine.close()


def _import_function(path: str) -> Provider:
    module, _, attributes = path.partition(":")
    try:
        function: object = reduce(getattr, attributes.split("."), importlib.import_module(module))
    except Exception as error:  # importing runs the module, which may raise anything
        raise ConfigurationError(
            f"'credentials' names {path}, which cannot be imported: {type(error).__name__}: {masked(str(error))}"
        ) from error

    if not callable(function):
        raise ConfigurationError(f"'credentials' names {path}, which is not a function")
    return function


def _name_of(provider: str | Provider) -> str:
    """Name a provider without its repr, which for a partial or an object may show a secret."""
    if isinstance(provider, str):
        return provider
    return getattr(provider, "__qualname__", type(provider).__name__)


def _read_password(path: str) -> str:
    """Return the only line of a file, without a byte order mark, line breaks and blank lines."""
    try:
        with open(path, "rb") as file:
            content = file.read(MAX_FILE_BYTES + 1)
    except (FileNotFoundError, IsADirectoryError, NotADirectoryError, PermissionError) as error:
        raise ConfigurationError(f"the file cannot be read: {error.strerror}") from error
    if len(content) > MAX_FILE_BYTES:
        raise ConfigurationError(f"the file exceeds {MAX_FILE_BYTES // 1024} KiB; it must hold only the password")

    try:
        lines = [line for line in decode_file(content).split("\n") if line.strip()]
    except UnicodeDecodeError:  # its message quotes a part of the password
        raise ConfigurationError("the file is not UTF-8; save it as UTF-8") from None

    if not lines:
        raise ConfigurationError("the file is empty; write the password into it")
    if len(lines) > 1:
        raise ConfigurationError("the file has several lines; it must hold only the password")
    return lines[0]


def _is_text(value: object) -> bool:
    """Return whether a value can be a user or a password. Login protocols use control characters as separators."""
    return isinstance(value, str) and re.fullmatch(r"[^\x00-\x1f\ud800-\udfff]+", value) is not None


def _is_timestamp(value: object) -> bool:
    earliest, latest = _TIMESTAMPS
    return isinstance(value, int | float) and earliest < value < latest
