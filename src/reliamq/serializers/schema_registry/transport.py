"""Sends HTTP requests to a registry, with authentication, TLS, a time limit and a size limit."""

from __future__ import annotations

import base64
import json
import ssl
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, cast
from urllib.parse import urlsplit

import anyio
import httpx

from reliamq.parts.connecting import Secured, causes_of, why_no_connection
from reliamq.parts.credentials import Credentials, CredentialSource, CredentialsUnavailable
from reliamq.parts.tls import placeholder_ssl_context, reloading_ssl_context
from reliamq.runtime.text import visible
from reliamq.serializers.schema_registry.contract import AccessDenied, Misconfigured, RegistryUnavailable
from reliamq.serializers.schema_registry.limits import MAX_SCHEMA_BYTES
from reliamq.settings import RegistrySettings
from reliamq.settings.registry import is_token
from reliamq.spi import ConfigurationError

__all__ = ["Response", "Transport", "quoted"]

MEDIA_TYPE = "application/vnd.schemaregistry.v1+json"
HEADERS = {"Accept": f"{MEDIA_TYPE}, application/json", "Accept-Encoding": "identity", "Content-Type": MEDIA_TYPE}
MAX_CONNECTIONS = 8
MAX_RESPONSE_BYTES = 3 * MAX_SCHEMA_BYTES  # leaves room for the escapes of a JSON string
MAX_QUOTED_CHARACTERS = 1000
LOOPBACK_HOSTS = ("localhost", "127.0.0.1", "::1")
TRANSIENT_STATUSES = (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS)
URL_ADVICE = "check registry.url, which for Apicurio ends in a path such as /apis/ccompat/v7"


def quoted(text: str) -> str:
    """Return a text from the registry as one line that is safe for logs and terminals."""
    text = " ".join(text.split())
    if len(text) > MAX_QUOTED_CHARACTERS:
        text = f"{text[:MAX_QUOTED_CHARACTERS]}…"
    return visible(text)


@dataclass(frozen=True)
class Response:
    """A response of the registry.

    Attributes:
        status: The HTTP status.
        body: The parsed JSON, or None if the body is not JSON or is too large.
        is_too_large: Whether the body exceeded the limit, and was not read to its end.
    """

    status: int
    body: Any
    is_too_large: bool = False

    @property
    def error_code(self) -> object:
        """The registry's own error code, such as 40403, or None."""
        return self.body.get("error_code") if isinstance(self.body, dict) else None

    @property
    def message(self) -> str:
        """The registry's explanation of an error, or an empty string."""
        message = self.body.get("message") if isinstance(self.body, dict) else None
        return quoted(message) if isinstance(message, str) else ""


class Transport:
    """The HTTP connections to one registry.

    Raises:
        ConfigurationError: The URL or a TLS file cannot be used.
    """

    def __init__(self, settings: RegistrySettings) -> None:
        self.url = str(settings.url)
        self._settings = settings
        self._source = CredentialSource.of(settings.password_file, settings.credentials)

        try:
            self._client = httpx.AsyncClient(
                base_url=self.url,
                headers=HEADERS,
                verify=_ssl_context(settings),
                timeout=None,  # noqa: S113  # `request` limits the total time, which httpx cannot do
                limits=httpx.Limits(max_connections=MAX_CONNECTIONS),
                trust_env=urlsplit(self.url).hostname not in LOOPBACK_HOSTS,  # for HTTPS_PROXY and NO_PROXY
            )
        except httpx.InvalidURL as error:
            raise ConfigurationError(f"setting 'registry.url' is invalid: {error}") from error

    async def aclose(self) -> None:
        """Close the connections."""
        await self._client.aclose()

    async def request(self, method: str, path: str, content: object = None) -> Response:
        """Send a request, and return the response whatever its status. Redirects are not followed.

        Args:
            method: The HTTP method.
            path: The path below the base URL, percent-encoded.
            content: The value to send as JSON, or None.

        Raises:
            RegistryUnavailable: No complete response arrived in time.
        """
        seconds = self._settings.timeout.total_seconds()
        body = None if content is None else json.dumps(content).encode()
        headers = await self._authorization()

        try:
            with anyio.fail_after(seconds):
                async with self._client.stream(method, path, content=body, headers=headers) as stream:
                    response = await _read(stream)
        except TimeoutError as error:
            raise RegistryUnavailable(self.url, f"the schema registry did not answer within {seconds:g} s") from error
        except (httpx.HTTPError, OSError) as error:
            raise self._connection_error(error) from error

        if self._source is not None and response.status == HTTPStatus.UNAUTHORIZED:
            self._source.rejected()
        return response

    def error_for(self, response: Response) -> RegistryUnavailable:
        """Return the error for a response that the caller did not expect."""
        status = f"HTTP {response.status}"
        if response.message:
            status += f": {response.message}"

        if response.status >= HTTPStatus.INTERNAL_SERVER_ERROR or response.status in TRANSIENT_STATUSES:
            return RegistryUnavailable(self.url, f"the schema registry failed ({status})")
        if response.status == HTTPStatus.UNAUTHORIZED:  # its message may repeat the credentials
            fixed = "registry.username and registry.password, or registry.token"
            advice = f"check {fixed if self._source is None else self._source.name}"
            return Misconfigured(self.url, f"authentication with the schema registry failed (HTTP 401); {advice}")
        if response.status == HTTPStatus.FORBIDDEN:
            advice = "check the credentials and their permissions"
            return AccessDenied(self.url, f"the schema registry denied access ({status}); {advice}")
        return Misconfigured(self.url, f"the response is not that of a schema registry ({status}); {URL_ADVICE}")

    async def _authorization(self) -> dict[str, str]:
        """Return the header for basic authentication if there is a user, or else for a bearer token."""
        user = self._settings.username
        if self._source is not None:
            credentials = await self._current_credentials(self._source)
            user = credentials.user or user
            secret = credentials.password
        elif fixed := self._settings.password or self._settings.token:
            secret = fixed.get_secret_value()
        else:
            return {}

        if user is not None:
            pair = f"{user}:{secret}".encode(errors="surrogateescape")
            return {"Authorization": f"Basic {base64.b64encode(pair).decode()}"}
        if not is_token(secret):  # the HTTP library's error would show it
            advice = "leave out the word 'Bearer', or set registry.username if it is a password"
            raise Misconfigured(self.url, f"the registry's token must be ASCII without spaces; {advice}")
        return {"Authorization": f"Bearer {secret}"}

    async def _current_credentials(self, source: CredentialSource) -> Credentials:
        try:
            return await source.get()
        except (CredentialsUnavailable, ConfigurationError) as error:
            kind = Misconfigured if isinstance(error, ConfigurationError) else RegistryUnavailable
            raise kind(self.url, f"no credentials for the schema registry: {error}") from error

    def _connection_error(self, error: Exception) -> RegistryUnavailable:
        prefix = "cannot reach the schema registry"
        for cause in causes_of(error):
            if isinstance(cause, ssl.SSLError) and not _is_tls_rejection(cause):
                continue
            if isinstance(cause, ssl.SSLError) and "CERTIFICATE" in (cause.reason or "").partition("ALERT")[2]:
                advice = "check registry.cert_file and registry.key_file"
                return Misconfigured(self.url, f"{prefix}: it rejected the client ({cause.reason}); {advice}")
            if reason := why_no_connection(cast("Secured", self._settings), cause, "http"):
                kind = Misconfigured if isinstance(cause, ssl.SSLError) else RegistryUnavailable
                return kind(self.url, f"{prefix}: {reason}")

        reason = quoted(str(error)) or type(error).__name__
        if self._settings.tls and self._settings.cert_file is None:  # such a server may just close the connection
            reason += "; if it requires a client certificate, set registry.cert_file"
        return RegistryUnavailable(self.url, f"{prefix}: {reason}")


def _is_tls_rejection(error: ssl.SSLError) -> bool:
    """Return whether a TLS error is a failed negotiation, as opposed to a connection that was merely lost."""
    is_lost = "EOF" in (getattr(error, "reason", None) or "EOF")
    return type(error) in (ssl.SSLError, ssl.SSLCertVerificationError) and not is_lost


def _ssl_context(settings: RegistrySettings) -> ssl.SSLContext:
    if not settings.tls:
        return placeholder_ssl_context()
    return reloading_ssl_context(
        str(settings.url), ca_file=settings.ca_file, cert_file=settings.cert_file, key_file=settings.key_file
    )


async def _read(response: httpx.Response) -> Response:
    body = bytearray()
    async for chunk in response.aiter_raw():
        body += chunk
        if len(body) > MAX_RESPONSE_BYTES:
            return Response(response.status_code, None, is_too_large=True)

    try:
        return Response(response.status_code, json.loads(body))
    except ValueError, RecursionError:  # the caller reports a response without JSON, along with its status
        return Response(response.status_code, None)
