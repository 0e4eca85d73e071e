"""Diagnoses why a connection to the cluster failed.

A client logs the reason for each bootstrap server, but raises an error that omits it. This module probes each server
again and reports the most informative failure. Its messages never contain a password, and it also redacts passwords
from aiokafka's log.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl

from aiokafka import errors
from aiokafka.errors import KafkaError
from aiokafka.protocol.admin import SaslAuthenticateRequest_v0, SaslAuthenticateRequest_v1

from reliamq.spi import BrokerUnavailable, ConfigurationError, NotPermitted
from reliamq_kafka.authentication.login import AuthenticationError, Secret
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.connections import Connection, SaslConnection

__all__ = ["UNREACHABLE", "unreachable"]

UNREACHABLE = (KafkaError, OSError, ValueError)
"""The errors of a failed connection attempt. ValueError is for a host name or a response that cannot be decoded."""
PROBE_SECONDS = 3.0
CLOSE_SECONDS = 1.0
NO_MECHANISM = "the broker does not offer {settings.mechanism}; set 'mechanism' to one that its listener enables"
UNKNOWN_CERTIFICATE = (
    "the broker's certificate is not accepted by {authorities}: {error.verify_message}; set 'ca_file' to the PEM file "
    "of the issuing CA, and use a host name that the certificate lists"
)
CLOSED = "the broker closed the connection; write kafkas:// for a TLS listener, and add a user for a SASL listener"
NO_TLS = (
    "the TLS handshake failed ({broken_by}); use the port of a TLS listener, or kafka:// if there is none, and set "
    "'cert_file' and 'key_file' if the listener requires a client certificate, which must not have expired"
)


REASONS: tuple[tuple[type[Exception], str], ...] = (  # the first match wins; the most informative come first
    (AuthenticationError, "{error.reason}"),
    (errors.UnsupportedSaslMechanismError, NO_MECHANISM),
    (errors.IllegalSaslStateError, "the listener does not use SASL; use the port of a SASL listener, or omit the user"),
    (ssl.SSLCertVerificationError, UNKNOWN_CERTIFICATE),
    (ssl.SSLError, NO_TLS),
    (socket.gaierror, "cannot resolve the host name ({error}); correct the URL"),
    (ConnectionRefusedError, "connection refused; start the broker, or correct the host and port"),
    (ConnectionError, CLOSED),
    (TimeoutError, "connection timed out; the broker is unresponsive, or a firewall drops the traffic"),
    (errors.KafkaConnectionError, CLOSED),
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


async def unreachable(settings: KafkaSettings, error: Exception) -> BrokerUnavailable | ConfigurationError:
    """Return an exception that explains why the client could not connect, and how to fix it."""
    if isinstance(error, errors.ClusterAuthorizationFailedError):  # a producer id requires Write on some topic
        where = "the topics that it publishes to; for a worker that publishes nothing, topic 'reliamq.dead-letters'"
        return NotPermitted(settings.url, "Write on any topic", f"grant it on {where}")

    try:
        secret = await settings.login.secret() if settings.login else None
    except AuthenticationError as unavailable:
        if unavailable.is_permanent:
            return ConfigurationError(f"{settings.url}: {unavailable.reason}")
        return BrokerUnavailable(settings.url, unavailable.reason)

    results = await asyncio.gather(*(_failure(settings, server, secret) for server in settings.servers))
    failures = [(server, result) for server, result in zip(settings.servers, results, strict=True) if result]
    if not failures:
        return BrokerUnavailable(settings.url, f"cannot be reached: {error}")

    server, failure = min(failures, key=lambda pair: _rank(pair[1]))
    if isinstance(failure, AuthenticationError) and failure.is_permanent and len(failures) == len(results):
        return ConfigurationError(f"{settings.url}: {server}: {failure.reason}")
    return BrokerUnavailable(settings.url, f"cannot be reached: {server}: {_reason(settings, failure)}")


def _rank(error: Exception) -> int:
    return next(rank for rank, (kind, _) in enumerate(REASONS) if isinstance(error, kind))


async def _failure(settings: KafkaSettings, server: str, secret: Secret | None) -> Exception | None:
    """Connect to a server (`host:port`), and return the error, or None on success."""
    options = settings.connection()
    del options["bootstrap_servers"]
    host, _, port = server.rpartition(":")
    address = host.strip("[]"), int(port)
    if settings.login is None or secret is None:
        connection = Connection(*address, **options)
        connecting = connection.connect()
    else:
        connection = SaslConnection(settings.login, *address, **options)
        connecting = connection.connect_as(secret)

    failure: Exception | None = None
    try:
        async with asyncio.timeout(PROBE_SECONDS):
            await connecting
    except UNREACHABLE as error:
        failure = error

    if failure is None or isinstance(failure, KafkaError):  # a socket was opened
        closing = connection.close()
        if closing is not None:
            await asyncio.wait({closing}, timeout=CLOSE_SECONDS)
    return failure


class _WithoutPasswords(logging.Filter):
    """Redacts SASL requests, which aiokafka logs at DEBUG level. They may contain the password or the token."""

    def filter(self, record: logging.LogRecord) -> bool:
        if isinstance(record.args, tuple):
            record.args = tuple("a SASL request" if isinstance(arg, _SASL_REQUESTS) else arg for arg in record.args)
        return True


_SASL_REQUESTS = (SaslAuthenticateRequest_v0, SaslAuthenticateRequest_v1)
logging.getLogger("aiokafka.conn").addFilter(_WithoutPasswords())
