"""The SASL credentials that all connections of a backend share, and their recent failures.

aiokafka reconnects ten times a second for each client and broker. This module keeps those attempts from flooding the
token issuer, the brokers and the log.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from urllib.parse import quote

from aiokafka.errors import KafkaConnectionError

from reliamq.parts.credentials import Credentials, CredentialSource, CredentialsUnavailable
from reliamq.runtime.backoff import RetryDelay
from reliamq.runtime.log_throttle import LogThrottle
from reliamq.spi import ConfigurationError

__all__ = ["OAUTHBEARER", "AuthenticationError", "Login", "Secret", "quoted", "secret_of"]

logger = logging.getLogger("reliamq.kafka")

OAUTHBEARER = "OAUTHBEARER"
PAUSE_SECONDS = 1.0
"""For this long after a failure, further attempts fail with the same error, without any I/O."""
MAX_REFRESH_SECONDS = 30.0
"""While brokers reject every token, the time between requests for a new one grows up to this limit."""
LOG_SECONDS = 60.0
MAX_QUOTE_LENGTH = 300


@dataclass(frozen=True, slots=True)
class Secret:
    """A user and a password. For a token, the user is empty."""

    user: str
    password: str = field(repr=False)


class AuthenticationError(KafkaConnectionError):  # type: ignore[misc]  # the client has no types
    """A connection could not authenticate. aiokafka retries it like any other failed connection.

    Attributes:
        reason: The cause and the fix, without secrets.
        is_permanent: Whether a file, a function or an issuer is misconfigured. Never true after a successful login.
    """

    def __init__(self, reason: str, is_permanent: bool = False) -> None:
        super().__init__(reason)
        self.reason = reason
        self.is_permanent = is_permanent


@dataclass(frozen=True, slots=True)
class _Failure:
    reason: str
    is_permanent: bool
    retry_at: float


class Login:
    """Supplies the secret for each authentication, and records the result.

    Args:
        url: The cluster's URL without secrets, for the log.
        mechanism: The SASL mechanism.
        configured: The user and the password in the settings. Either may be empty.
        source: Supplies the password or token, unless it is fixed.
        extensions: The SASL extensions to send with a token.

    Attributes:
        problem: Why the latest attempt to authenticate failed, or None if it succeeded.
    """

    def __init__(
        self,
        url: str,
        mechanism: str,
        configured: Secret,
        source: CredentialSource | None,
        extensions: Mapping[str, str],
    ) -> None:
        self.mechanism = mechanism
        self.extensions = extensions
        self.problem: str | None = None
        self._url = url
        self._configured = configured
        self._source = source
        self._has_succeeded = False
        self._failures: dict[str | None, _Failure] = {}  # by broker address, or None for the source
        self._refresh_delay = RetryDelay(first=PAUSE_SECONDS, ceiling=MAX_REFRESH_SECONDS)
        self._refresh_at = -math.inf
        self._log_throttle = LogThrottle(LOG_SECONDS)  # by whether a broker or the source failed
        self._must_log_recovery = False

    async def secret(self) -> Secret:
        """Return the current secret.

        Raises:
            AuthenticationError: The source has failed, now or a moment ago.
        """
        if self._source is None:
            return self._configured

        self.check_pause(None)
        try:
            credentials = await self._source.get()
            if self.mechanism == OAUTHBEARER:
                return Secret("", credentials.password)
            return secret_of(credentials, self._configured.user)
        except (CredentialsUnavailable, ConfigurationError) as error:
            is_permanent = isinstance(error, ConfigurationError) and not self._has_succeeded
            raise self._fail(None, f"cannot get credentials: {error}", is_permanent=is_permanent) from error

    def check_pause(self, broker: str | None) -> None:
        """Raise `AuthenticationError` if this broker, or with None the source, has failed a moment ago."""
        failure = self._failures.get(broker)
        if failure is not None and time.monotonic() < failure.retry_at:
            raise AuthenticationError(failure.reason, failure.is_permanent)

    def accepted(self) -> None:
        """Record that a broker has accepted a secret."""
        if self._must_log_recovery:
            logger.info("%s: authentication works again", self._url)
        self._must_log_recovery = False
        self._has_succeeded = True
        self.problem = None
        self._refresh_delay.reset()

    def rejected(self, broker: str, reason: str) -> AuthenticationError:
        """Record that a broker has rejected a secret, so that a new one is requested. Return the error to raise."""
        if self._source is not None:
            reason = f"{reason} (the credentials are from {self._source.name})"
            if time.monotonic() >= self._refresh_at:
                self._refresh_at = time.monotonic() + self._refresh_delay.longer()
                self._source.rejected()
        return self._fail(broker, reason, is_permanent=self._source is not None and not self._has_succeeded)

    def _fail(self, broker: str | None, reason: str, *, is_permanent: bool) -> AuthenticationError:
        now = time.monotonic()
        self._failures[broker] = _Failure(reason, is_permanent, now + PAUSE_SECONDS)
        self.problem = reason

        # Before the first success, the caller that opens a client reports the error.
        is_rejection = broker is not None
        if self._has_succeeded and self._log_throttle.admit(is_rejection):
            self._must_log_recovery = True
            logger.error("%s: %s; retrying", self._url, reason)
        return AuthenticationError(reason, is_permanent)


def secret_of(credentials: Credentials, configured_user: str) -> Secret:
    """Complete credentials with the configured user. Raises `ConfigurationError` if neither has a user."""
    user = credentials.user or configured_user
    if not user:
        raise ConfigurationError("the 'credentials' function returned no user; set 'username', or return one")
    return Secret(user, credentials.password)


def quoted(reply: str, secret: Secret) -> str:
    """Return a server's reply for an error message: shortened, escaped, and without the password."""
    for spelling in (secret.password, quote(secret.password, safe="")):
        reply = reply.replace(spelling, "***")
    return repr(reply[:MAX_QUOTE_LENGTH])
