"""Finds out why a cluster cannot be reached, so that somebody can put it right.

When the client cannot connect, it logs the reason for each server, but raises an error without the reason.  So each
server is asked once more, and the answer that explains most goes into the error.  No text made here contains a
password, and the client's own log is kept from showing one.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl

from aiokafka import errors
from aiokafka.conn import AIOKafkaConnection
from aiokafka.errors import KafkaError
from aiokafka.protocol.admin import SaslAuthenticateRequest_v0, SaslAuthenticateRequest_v1

from reliamq.spi import BrokerUnavailable, NotPermitted
from reliamq_kafka.settings import KafkaSettings

__all__ = ["UNREACHABLE", "unreachable"]

UNREACHABLE = (KafkaError, OSError, ValueError)
"""What connecting raises.  The client raises ValueError for a server that cannot prove that it knows the password."""
PROBE_SECONDS, CLOSE_SECONDS = 3.0, 1.0
REFUSED = (
    "it refuses user '{settings.username}' by {settings.mechanism}: wrong user name or password, or the user has "
    "another mechanism; correct the URL (percent-encode '/', '?', '#' and '@') or the setting 'mechanism'"
)
NO_MECHANISM = "it does not offer {settings.mechanism}; set 'mechanism' to one that its listener has"
UNKNOWN_CERTIFICATE = (
    "its certificate is not accepted by {authorities}: {error.verify_message}; set 'ca_file' to the PEM file of who "
    "signed it, and name the server as the certificate does"
)
CLOSED = "it closes the connection; where its listener wants TLS, write kafkas://, and a user where it wants SASL"
NO_TLS = (
    "no TLS could be agreed ({broken_by}); use the port of its TLS listener, or kafka:// where it has none, and "
    "'cert_file' and 'key_file' where it asks for the client's certificate"
)


REASONS: tuple[tuple[type[Exception], str], ...] = (  # the first that fits counts; the most telling stand first
    (errors.SaslAuthenticationFailed, REFUSED),
    (errors.UnsupportedSaslMechanismError, NO_MECHANISM),
    (errors.IllegalSaslStateError, "it asks for no user here; use its SASL listener's port, or leave the user out"),
    (ssl.SSLCertVerificationError, UNKNOWN_CERTIFICATE),
    (ssl.SSLError, NO_TLS),
    (socket.gaierror, "there is no host of that name ({error}); correct the URL"),
    (ConnectionRefusedError, "nobody listens there; start it, or correct host and port"),
    (ConnectionError, CLOSED),
    (TimeoutError, "it does not answer; it hangs, or a firewall is in between"),
    (errors.KafkaConnectionError, CLOSED),
    (ValueError, "it did not prove that it knows the user's password: something else may answer in its place"),
    (Exception, "{error!r}"),
)


def _reason(settings: KafkaSettings, error: Exception) -> str:
    text = REASONS[_rank(error)][1]
    return (NO_TLS if text is CLOSED and settings.tls else text).format(
        settings=settings,
        error=error,
        authorities=f"'{settings.ca_file}'" if settings.ca_file else "the system's authorities",
        broken_by=getattr(error, "reason", None) or "the connection was closed",
    )


async def unreachable(settings: KafkaSettings, error: Exception) -> BrokerUnavailable | NotPermitted:
    """Return the exception that tells why the client could not connect, and what to do."""
    if isinstance(error, errors.ClusterAuthorizationFailedError):  # a user that may write nowhere gets no producer
        where = "the topics that it publishes to; for a worker that publishes nothing, topic 'reliamq.dead-letters'"
        return NotPermitted(settings.url, "Write on any topic", f"grant it on {where}")
    answers = await asyncio.gather(*(_failure(settings, server) for server in settings.servers))
    failures = [(server, answer) for server, answer in zip(settings.servers, answers, strict=True) if answer]
    if not failures:
        return BrokerUnavailable(settings.url, f"cannot be reached: {error}")
    server, failure = min(failures, key=lambda each: _rank(each[1]))
    return BrokerUnavailable(settings.url, f"cannot be reached: {server}: {_reason(settings, failure)}")


def _rank(error: Exception) -> int:
    return next(place for place, (kind, _) in enumerate(REASONS) if isinstance(error, kind))


async def _failure(settings: KafkaSettings, server: str) -> Exception | None:
    """Return why a server (`host:port`) cannot be used; None if it can."""
    wanted = settings.connection()
    del wanted["bootstrap_servers"]
    host, _, port = server.rpartition(":")
    connection = AIOKafkaConnection(host.strip("[]"), int(port), **wanted)
    failure: Exception | None = None
    try:
        async with asyncio.timeout(PROBE_SECONDS):
            await connection.connect()
    except UNREACHABLE as error:
        failure = error
    if failure is None or isinstance(failure, KafkaError):  # there was a connection
        closing = connection.close()
        if closing is not None:  # a broker that refused the connection closes it late, and the socket would stay
            await asyncio.wait({closing}, timeout=CLOSE_SECONDS)
    return failure


class _WithoutPasswords(logging.Filter):
    """Keeps passwords out of the client's log."""

    def filter(self, record: logging.LogRecord) -> bool:  # at DEBUG it would show the request of SASL PLAIN
        if isinstance(record.args, tuple):
            record.args = tuple("a SASL request" if isinstance(arg, _SASL_REQUESTS) else arg for arg in record.args)
        return True


_SASL_REQUESTS = (SaslAuthenticateRequest_v0, SaslAuthenticateRequest_v1)
logging.getLogger("aiokafka.conn").addFilter(_WithoutPasswords())
