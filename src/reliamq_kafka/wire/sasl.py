"""The SASL exchange with a broker, for a new connection or for re-authentication.

aiokafka's own exchange has a fixed password, takes a rejected token for a success, and ignores the session lifetime.
"""

from __future__ import annotations

import re
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any

from aiokafka.errors import KafkaError, SaslAuthenticationFailed, for_code
from aiokafka.protocol.admin import SaslAuthenticateRequest, SaslHandShakeRequest

from reliamq_kafka.authentication.login import OAUTHBEARER, Secret, quoted
from reliamq_kafka.authentication.tokens import expiry_of
from reliamq_kafka.wire.private.client import scram_steps

__all__ = ["LoginRejected", "authenticate"]

Send = Callable[[Any], Awaitable[Any]]
SEPARATOR = "\x01"
BEARER_TOKEN = re.compile(r"[\x21-\x7e]+")


class LoginRejected(Exception):
    """The secret was not accepted. The message gives the cause and the fix."""


async def authenticate(send: Send, mechanism: str, secret: Secret, extensions: Mapping[str, str]) -> float | None:
    """Authenticate a connection. After an error or a cancellation, the connection must be closed.

    Args:
        send: Sends a request on the connection, and returns the response.
        mechanism: The SASL mechanism.
        secret: The user and password, or the token.
        extensions: The SASL extensions to send with a token.

    Returns:
        The seconds after which the broker closes the connection unless it authenticates again, or None for never.

    Raises:
        LoginRejected: The secret was not accepted.
        KafkaError: The connection failed, or the listener does not offer the mechanism.
        TimeoutError: The broker did not respond.
    """
    handshake = await send(SaslHandShakeRequest(mechanism))
    if handshake.error_code:
        raise for_code(handshake.error_code)()

    if mechanism == OAUTHBEARER:
        return await _send_token(send, secret, extensions)

    try:
        if mechanism == "PLAIN":
            response = await _exchange(send, f"{secret.user}\0{secret.user}\0{secret.password}".encode())
        else:
            response = await _exchange_scram(send, mechanism, secret)
    except SaslAuthenticationFailed as error:
        raise LoginRejected(
            f"authentication failed for user '{secret.user}' with {mechanism}: wrong user name or password, or the "
            "user has another mechanism; correct them (in a URL, percent-encode '/', '?', '#' and '@') or the setting "
            "'mechanism'"
        ) from error
    return _session_seconds(response)


async def _exchange(send: Send, payload: bytes) -> Any:
    response = await send(SaslAuthenticateRequest(payload))
    if response.error_code:
        raise for_code(response.error_code)(response.error_message or "")
    return response


def _session_seconds(response: Any) -> float | None:
    milliseconds: int = getattr(response, "session_lifetime_ms", 0)  # missing before Kafka 2.2
    return milliseconds / 1000 if milliseconds > 0 else None


async def _exchange_scram(send: Send, mechanism: str, secret: Secret) -> Any:
    next_message = scram_steps(mechanism, secret.user, secret.password)
    response = None
    try:
        while (payload := await next_message(None if response is None else response.sasl_auth_bytes)) is not None:
            response = await _exchange(send, payload)
    except (ValueError, KeyError) as error:
        raise LoginRejected(
            "the server did not prove that it knows the user's password; it may be impersonating the broker"
        ) from error
    return response


async def _send_token(send: Send, secret: Secret, extensions: Mapping[str, str]) -> float | None:
    """Authenticate as in RFC 7628, and return the session lifetime."""
    token = secret.password
    if not BEARER_TOKEN.fullmatch(token):
        raise _token_rejected("the token has spaces or characters that are not ASCII; supply it without 'Bearer'")

    pairs = [f"auth=Bearer {token}", *(f"{name}={value}" for name, value in extensions.items())]
    try:
        response = await _exchange(send, SEPARATOR.join(["n,,", *pairs, SEPARATOR]).encode())
    except SaslAuthenticationFailed as error:
        raise _token_refused(error.args[0], secret) from None  # the broker's reply may quote the token

    if response.sasl_auth_bytes:  # a challenge describes a failure, and the client must acknowledge it
        with suppress(KafkaError, TimeoutError):
            await _exchange(send, SEPARATOR.encode())
        raise _token_refused(response.sasl_auth_bytes.decode(errors="replace"), secret)

    # Within its tolerance for clock skew, a broker accepts an expired token, but closes the connection when it is used.
    seconds = _session_seconds(response)
    if seconds is None and _has_expired(token):
        raise _token_rejected("the token has expired")
    return seconds


def _has_expired(token: str) -> bool:
    expiry = expiry_of(token)
    return expiry is not None and expiry <= time.time()


def _token_refused(reply: str, secret: Secret) -> LoginRejected:
    hint = "it has expired" if _has_expired(secret.password) else "check its issuer, audience and scope"
    return _token_rejected(f"the broker rejected the token with {quoted(reply, secret)}; {hint}")


def _token_rejected(detail: str) -> LoginRejected:
    return LoginRejected(f"authentication failed with {OAUTHBEARER}: {detail}")
