"""Explains why a connection to a RabbitMQ node failed, and how to fix it."""

from __future__ import annotations

import asyncio

from aiormq.exceptions import AuthenticationError, InvalidFrameError, ProbableAuthenticationError

from reliamq.parts.connecting import causes_of, why_no_connection
from reliamq_rabbitmq.settings import RabbitmqSettings

__all__ = ["LOGIN_ERRORS", "explain_connect_error"]

LOGIN_ERRORS = (AuthenticationError, ProbableAuthenticationError)


def explain_connect_error(settings: RabbitmqSettings, user: str, error: BaseException, reason: str = "") -> str:
    """Return one sentence about a failed connection attempt.

    Args:
        settings: The settings that were used to connect.
        user: The user that tried to connect.
        error: The client's exception.
        reason: The reply text with which the server closed the connection, if it did.
    """
    if isinstance(error, LOGIN_ERRORS):
        if (source := settings.credential_source) is not None:
            return f"authentication failed for user '{user}' with the credentials from {source.name}"
        return f"authentication failed for user '{user}': wrong user name or password, or guest from a remote host"

    if "is reached" in reason:
        # The start of the broker's text would be mistaken for a missing permission
        return f"the server accepts no more connections: {reason.rpartition(': ')[2]}"

    if isinstance(error, InvalidFrameError) and "OpenOk" in str(error):
        host = settings.virtual_host
        return f"there is no virtual host '{host}' for user '{user}'; see rabbitmqctl add_vhost and set_permissions"

    for cause in causes_of(error)[1:]:
        if why := why_no_connection(settings, cause, "rabbitmq"):
            return why
        if isinstance(cause, ConnectionResetError | asyncio.IncompleteReadError):
            return "the server closed the connection; if that is its TLS port, use rabbitmqs://"

    if isinstance(error, TimeoutError):
        return f"no response within {settings.request_timeout_seconds:g} s"
    return str(error) or repr(error)
