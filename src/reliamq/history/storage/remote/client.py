"""Sends queries to the dashboard of another service, with limits on time and size."""

from __future__ import annotations

import json
import ssl
from contextlib import aclosing
from dataclasses import asdict
from http import HTTPStatus

import anyio
from pydantic import TypeAdapter

from reliamq.database.schema.restores import RestoreInProgress
from reliamq.history.storage.remote.protocol import MAX_REQUEST_BYTES, EvidenceAnswer, PlainQuery, Query
from reliamq.history.storage.store import ServiceError, ServiceUnavailable
from reliamq.parts.tls import placeholder_ssl_context
from reliamq.runtime.text import visible
from reliamq.settings import ServiceSettings
from reliamq.spi import MissingExtra, ReliamqError

try:
    import httpx
except ModuleNotFoundError as error:
    raise MissingExtra("services.NAME.url", "httpx", "pip install 'reliamq[ui]'") from error

__all__ = ["BatchTooLarge", "ServiceClient", "UnknownQuery"]


TIMEOUT_SECONDS = 20.0
KEEP_ALIVE_SECONDS = 1.0
"""Less than the time after which servers close an idle connection, which would fail a request."""
MAX_RESPONSE_BYTES = 16 * 1024 * 1024
MAX_QUOTED_CHARACTERS = 400
HEADERS = {"accept": "application/json", "accept-encoding": "identity", "content-type": "application/json"}
GATEWAY_ERRORS = (HTTPStatus.BAD_GATEWAY, HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.GATEWAY_TIMEOUT)
ANSWER = TypeAdapter(EvidenceAnswer)


class BatchTooLarge(ServiceError):
    """A request or its response has exceeded a limit."""


class UnknownQuery(ServiceError):
    """A dashboard does not understand a query, usually because its version is older."""


class ServiceClient:
    """The connections to one dashboard, for one lookup or reconciliation.

    Once the service was unreachable, every query fails at once, so that it does not time out again for each tenant.

    Attributes:
        has_tenants: Whether the service has told `connect` that it has tenants.
        has_user_token: Whether `connect` has succeeded with the token of a reader or an operator.
    """

    def __init__(self, name: str, settings: ServiceSettings) -> None:
        self.has_tenants = False
        self.has_user_token = False
        self._setting = f"services.{name}"
        self._url = f"{settings.url.rstrip('/')}/evidence"
        self._token = settings.token
        self._failure: str | None = None
        self._failure_type = ServiceError
        if not settings.token:
            self._failure = f"services.{name}.token is not set here; set it to that service's ui.peer_token"

        # Unlike a client, a transport follows no redirect and uses no proxy, so only this host gets the token
        uses_tls = self._url.startswith("https:")
        context = ssl.create_default_context() if uses_tls else placeholder_ssl_context()
        limits = httpx.Limits(keepalive_expiry=KEEP_ALIVE_SECONDS)
        self._transport = httpx.AsyncHTTPTransport(verify=context, limits=limits)

    async def aclose(self) -> None:
        """Close the connections."""
        await self._transport.aclose()

    async def connect(self) -> None:
        """Find out whether the service has tenants. If that fails, every later query raises the error."""
        try:
            answer = await self.ask(None, PlainQuery("has_tenants"))
            self.has_tenants = self.require(answer.has_tenants)
            self.has_user_token = not answer.is_peer_token
        except ReliamqError as error:
            self._failure = str(error)
            self._failure_type = ServiceUnavailable if isinstance(error, ServiceUnavailable) else ServiceError

    async def ask(self, tenant: str | None, query: Query) -> EvidenceAnswer:
        """Return the answer to a query.

        Raises:
            RestoreInProgress: The service's database is being restored.
            ServiceUnavailable: The dashboard may be restarting.
            ServiceError: There is no valid answer for another reason.
        """
        if self._failure is not None:
            raise self._failure_type(self._failure)

        content = json.dumps({"tenant": tenant, "query": asdict(query)}).encode()
        if len(content) > MAX_REQUEST_BYTES:
            raise BatchTooLarge(f"the request has over {MAX_REQUEST_BYTES} bytes; ask for fewer messages")

        status, body = await self._post(content)
        if status != HTTPStatus.OK:
            raise self._error_for(status, body)

        try:
            answer = ANSWER.validate_python(json.loads(body))
        except ValueError, RecursionError:  # the error would quote the response
            raise self.invalid_answer() from None
        if answer.kind != query.kind:
            raise self.invalid_answer()
        return answer

    def require[T](self, value: T | None) -> T:
        """Return a field of an answer, or raise ServiceError if the answer lacks it."""
        if value is None:
            raise self.invalid_answer()
        return value

    def invalid_answer(self) -> ServiceError:
        """Return the error for a response that does not answer its query."""
        return ServiceError(f"the response is not that of a reliamq dashboard; check {self._setting}.url")

    async def _post(self, content: bytes) -> tuple[int, bytes]:
        headers = {**HEADERS, "authorization": f"Bearer {self._token.get_secret_value()}"}

        try:
            with anyio.fail_after(TIMEOUT_SECONDS):
                request = httpx.Request("POST", self._url, headers=headers, content=content)
                async with aclosing(await self._transport.handle_async_request(request)) as response:
                    return response.status_code, await self._read(response)
        except TimeoutError:
            cause = f"no answer within {TIMEOUT_SECONDS:g} s"
        except (httpx.HTTPError, httpx.InvalidURL, OSError, UnicodeError) as error:
            cause = self._quote(str(error)) or type(error).__name__

        is_untrusted = "CERTIFICATE_VERIFY" in cause
        fix = "set SSL_CERT_FILE to its CA's certificate" if is_untrusted else "start its dashboard"
        self._failure = f"{cause}; {fix}, or check {self._setting}.url"
        self._failure_type = ServiceError if is_untrusted else ServiceUnavailable
        raise self._failure_type(self._failure)

    async def _read(self, response: httpx.Response) -> bytes:
        body = bytearray()
        async for chunk in response.aiter_raw():
            body += chunk
            if len(body) > MAX_RESPONSE_BYTES:
                raise BatchTooLarge(f"the response has over {MAX_RESPONSE_BYTES} bytes; check {self._setting}.url")
        return bytes(body)

    def _error_for(self, status: int, body: bytes) -> ReliamqError:
        setting = self._setting
        if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
            fix = f"set ui.peer_token (in 0.3: ui.reader_token) in that service, and {setting}.token to the same value"
            return ServiceError(f"the token was refused (HTTP {status}); {fix}")
        if status in (HTTPStatus.NOT_FOUND, HTTPStatus.METHOD_NOT_ALLOWED):
            fix = f"upgrade reliamq in that service, or correct the path in {setting}.url"
            return ServiceError(f"it has no route /evidence (HTTP {status}); {fix}")
        if HTTPStatus.MULTIPLE_CHOICES <= status < HTTPStatus.BAD_REQUEST:
            return ServiceError(f"redirects are not followed (HTTP {status}); set {setting}.url to the final address")
        if status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
            return BatchTooLarge(f"the request is too large (HTTP {status}); raise the limit of the reverse proxy")

        error_type = ServiceUnavailable if status in GATEWAY_ERRORS else ServiceError
        try:
            explanation = self._quote(str(json.loads(body)["error"]))
        except ValueError, RecursionError, LookupError, TypeError:  # such as the error page of a proxy
            return error_type(f"HTTP {status}; start its dashboard, or check {setting}.url")
        if status == HTTPStatus.CONFLICT:
            return RestoreInProgress(explanation)
        if status == HTTPStatus.BAD_REQUEST:
            return UnknownQuery(f"{explanation} (HTTP {status}); upgrade reliamq in that service")
        return error_type(f"{explanation} (HTTP {status}); check that service")

    def _quote(self, text: str) -> str:
        """Return a text from the server as one line for logs. The server may have echoed the token."""
        text = text.replace(self._token.get_secret_value(), "***")[:MAX_QUOTED_CHARACTERS]
        return visible(" ".join(text.split())).removesuffix(".")
