"""Explains why a RabbitMQ server cannot be reached, and what to do about it."""

from __future__ import annotations

import asyncio

from aiormq.exceptions import AuthenticationError, InvalidFrameError, ProbableAuthenticationError

from reliamq.parts.connecting import causes_of, why_no_connection
from reliamq_rabbitmq.settings import RabbitmqSettings

__all__ = ["why_not_connected"]


def why_not_connected(settings: RabbitmqSettings, error: BaseException, reason: str = "") -> str:
    """Return one sentence about a server that could not be reached: what happened, why, and what to do.

    reason: why the server closed the connection, in its own words, if it did.
    """
    user = settings.credentials[0]
    if isinstance(error, AuthenticationError | ProbableAuthenticationError):
        return f"it refuses user '{user}': wrong user name or password, or guest from another machine"
    if "is reached" in reason:
        return f"it takes no more connections: {reason.rpartition(': ')[2]}"  # the rest reads like a missing right
    if isinstance(error, InvalidFrameError) and "OpenOk" in str(error):
        host = settings.virtual_host
        return f"there is no virtual host '{host}' for user '{user}'; rabbitmqctl add_vhost, set_permissions"
    for cause in causes_of(error)[1:]:
        if why := why_no_connection(settings, cause, "rabbitmq"):
            return why
        if isinstance(cause, ConnectionResetError | asyncio.IncompleteReadError):
            return "it closes the connection; if that is its TLS port, write rabbitmqs://"
    if isinstance(error, TimeoutError):
        return f"it does not answer within {settings.request_timeout_seconds:g} s"
    return str(error) or repr(error)
