"""A read-only client for RabbitMQ's management HTTP API. Any failed request raises ManagementError.

Queues are requested without their statistics, which are seconds old and slow to collect.
"""

from __future__ import annotations

import asyncio
import re
import ssl
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from http import HTTPStatus
from shlex import quote as shell_quote
from typing import Any
from urllib.parse import quote

import httpx
from pydantic import BaseModel, Field, TypeAdapter, ValidationError

from reliamq.parts.tls import placeholder_ssl_context
from reliamq.runtime.client_cache import borrow
from reliamq.runtime.inactivity import note_reply
from reliamq.runtime.tasks import background_tasks
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.login import Login, current_login

__all__ = [
    "Binding",
    "ManagementClient",
    "ManagementError",
    "Node",
    "OperatorPolicy",
    "Policy",
    "Resource",
    "borrow_management",
    "open_management",
]

PAGE_SIZE = 500
MAX_PATTERN_LENGTH = 3000
"""Keeps a URL well below the limits of servers. Each request scans the whole virtual host, so there should be few."""
CONNECT_SECONDS = 3.0
KEEPALIVE_SECONDS = 3.0
"""By default, the server closes a connection after five seconds without a request."""
NODE_COLUMNS = (
    "name,running,partitions,mem_alarm,disk_free_alarm,disk_free_limit,applications.name,applications.version"
)
ENABLE_PLUGIN = (
    "Enable the plugin on each node (rabbitmq-plugins enable rabbitmq_management), and set 'management_url' to its URL."
)
SET_URL = "Set 'management_url' to the URL of the management API."


class Resource(BaseModel):
    """An exchange or a queue, as it was declared."""

    name: str
    type: str
    durable: bool
    auto_delete: bool
    internal: bool = False
    exclusive: bool = False
    arguments: dict[str, Any]
    policy: str | None = None  # the name of the effective policy
    members: frozenset[str] | None = None  # the nodes with a replica of a quorum queue; None if not reported
    online: frozenset[str] | None = None  # the members that are online


class Policy(BaseModel):
    """A policy, whose definition maps the names of settings to values."""

    name: str
    definition: dict[str, Any]


class OperatorPolicy(Policy):
    """An operator policy, which applies in addition to a queue's regular policy."""

    pattern: re.Pattern[str]
    applies_to: str = Field(alias="apply-to")
    priority: int = 0


class Node(BaseModel):
    name: str
    running: bool
    partitions: list[str] = []  # the nodes from which a network partition separates it
    mem_alarm: bool = False
    disk_free_alarm: bool = False
    disk_free_limit: int | str | None = None
    applications: list[dict[str, str]] = []


class Binding(BaseModel):
    """A route from an exchange to a queue or another exchange, as `destination_type` says."""

    source: str
    destination: str
    destination_type: str
    routing_key: str
    arguments: dict[str, Any]


class _Page(BaseModel):
    items: list[Resource]
    page_count: int


class ManagementError(Exception):
    """A request to the management API failed.

    Attributes:
        detail: The reason, which contains no password.
        fix: What to do about it.
        reached: False if no server responded at all.
    """

    def __init__(self, detail: str, fix: str, *, reached: bool = True) -> None:
        super().__init__(detail)
        self.detail = detail
        self.fix = fix
        self.reached = reached


class ManagementClient:
    """Queries the management API at one `http(s)://host:port`. Any node reports on the whole cluster."""

    def __init__(
        self,
        client: httpx.AsyncClient,
        transport: httpx.AsyncBaseTransport,
        settings: RabbitmqSettings,
        login: Login,
        address: str,
    ) -> None:
        self._client = client
        self._transport = transport
        self._settings = settings
        self._login = login
        self._address = address
        self._host = quote(settings.virtual_host, safe="")
        self._lock = asyncio.Lock()  # each concurrent request would open another connection
        self._has_failed = False

    async def check_access(self) -> ManagementClient | ManagementError:
        """Return this client if the API responds and accepts the credentials, or else the error."""
        try:
            await self._get("whoami")  # unlike `overview`, it asks no other node
        except ManagementError as error:
            return error
        return self

    async def is_usable(self) -> bool:
        """Return whether the connection is kept open, and the credentials are current."""
        return not self._has_failed and await current_login(self._settings) == self._login

    async def keep_alive(self) -> None:
        """Keep the connection open, by requesting the headers of a static page, until a request fails."""
        with suppress(httpx.HTTPError):  # the next read connects again, and reports a lasting failure
            while True:
                await asyncio.sleep(KEEPALIVE_SECONDS)
                request = self._client.build_request("HEAD", f"{self._address}/")
                async with self._lock:
                    response = await self._transport.handle_async_request(request)  # the client would log it at INFO
                    await response.aread()
        self._has_failed = True

    async def nodes(self) -> list[Node]:
        """Return all nodes of the cluster, running or not."""
        return _parse(list[Node], await self._get("nodes", columns=NODE_COLUMNS))

    async def exchanges(self, parts: Sequence[str]) -> Mapping[str, Resource]:
        """Return the exchanges of the virtual host whose names contain one of `parts`, by name."""
        return await self._search("exchanges", parts)

    async def queues(self, parts: Sequence[str]) -> Mapping[str, Resource]:
        """Return the queues of the virtual host whose names contain one of `parts`, by name."""
        return await self._search("queues", parts)

    async def bindings(self) -> list[Binding]:
        """Return all bindings of the virtual host. The API cannot search them, and a request per exchange is slow."""
        return _parse(list[Binding], await self._get(f"bindings/{self._host}"))

    async def policies(self) -> list[Policy]:
        """Return the policies and the operator policies of the virtual host."""
        users = _parse(list[Policy], await self._get(f"policies/{self._host}"))
        return [*users, *_parse(list[OperatorPolicy], await self._get(f"operator-policies/{self._host}"))]

    async def has_flag(self, name: str) -> bool:
        """Return whether a feature flag is enabled. This request needs the `administrator` tag."""
        flags = _parse(list[dict[str, Any]], await self._get("feature-flags"))
        return any(flag.get("name") == name and flag.get("state") == "enabled" for flag in flags)

    async def _search(self, path: str, parts: Sequence[str]) -> Mapping[str, Resource]:
        """Return the `exchanges` or `queues`, as `path` says, whose names contain one of `parts`."""
        found: dict[str, Resource] = {}
        for pattern in _patterns_for(parts):
            query: dict[str, str | int] = {
                "name": pattern,
                "use_regex": "true",
                "disable_stats": "true",
                "page_size": PAGE_SIZE,
            }

            number = 1
            page_count = 1
            while number <= page_count:
                page = _parse(_Page, await self._get(f"{path}/{self._host}", **query, page=number))
                found |= {resource.name: resource for resource in page.items}
                number += 1
                page_count = page.page_count
        return found

    async def _get(self, path: str, **query: str | int) -> Any:
        """Send a GET request and return its JSON."""
        try:
            async with self._lock:
                response = await self._client.get(f"{self._address}/api/{path}", params=query)
        except (httpx.HTTPError, httpx.InvalidURL) as error:
            detail = f"no response from {self._address}: {str(error) or type(error).__name__}"
            raise ManagementError(detail, ENABLE_PLUGIN, reached=False) from error

        note_reply()
        if response.status_code != HTTPStatus.OK:
            raise self._status_error(response)

        try:
            return response.json()
        except ValueError as error:
            raise ManagementError(f"{self._address} did not return JSON", SET_URL) from error

    def _status_error(self, response: httpx.Response) -> ManagementError:
        user = shell_quote(self._login.user)
        reason = _reason(response)
        detail = f"{self._address} returned {response.status_code} {reason}".rstrip()
        if response.status_code not in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
            return ManagementError(detail, SET_URL)

        if "virtual host" in reason:
            command = f"set_permissions -p {shell_quote(self._settings.virtual_host)} {user} '.*' '.*' '.*'"
        else:
            command = f"set_user_tags {user} {'administrator' if 'administrator' in reason else 'monitoring'}"
        return ManagementError(f"{detail} for user {user}", f"Correct the credentials, or: rabbitmqctl {command}")


def _parse[T](kind: type[T], data: Any) -> T:
    try:
        return TypeAdapter(kind).validate_python(data)
    except ValidationError as error:
        first = error.errors()[0]
        detail = f"unexpected response from the management API: {first['loc']} {first['msg']}"
        raise ManagementError(detail, "Check this manually, and report it to reliamq's developers.") from error


def _reason(response: httpx.Response) -> str:
    try:
        return str(response.json()["reason"])
    except ValueError, KeyError, TypeError:
        return response.reason_phrase


def _ssl_context(settings: RabbitmqSettings) -> ssl.SSLContext:
    if all(address.startswith("http://") for address in settings.management):
        return placeholder_ssl_context()
    return settings.ssl_context() or ssl.create_default_context()


@asynccontextmanager
async def open_management(settings: RabbitmqSettings) -> AsyncIterator[ManagementClient | ManagementError]:
    """Yield a client for a node whose management API responds, or the error if none does.

    Raises the errors of `current_login`.
    """
    login = await current_login(settings)
    seconds = settings.request_timeout_seconds
    transport = httpx.AsyncHTTPTransport(verify=_ssl_context(settings), trust_env=False)
    async with httpx.AsyncClient(
        auth=(login.user, login.password),
        transport=transport,
        timeout=httpx.Timeout(seconds, connect=min(seconds, CONNECT_SECONDS)),
        trust_env=False,  # so that no proxy from the environment sees the password
    ) as client:
        # Try all addresses concurrently, because each would time out behind a firewall that drops packets
        checks = [
            ManagementClient(client, transport, settings, login, address).check_access()
            for address in settings.management
        ]
        results = await asyncio.gather(*checks)
        errors = [result for result in results if isinstance(result, ManagementError)]
        available = [result for result in results if isinstance(result, ManagementClient)]
        yield available[0] if available else max(errors, key=lambda error: error.reached)


def borrow_management(settings: RabbitmqSettings) -> AbstractAsyncContextManager[ManagementClient | ManagementError]:
    """Like `open_management`, but maintenance jobs share one client."""
    return borrow(_open_with_keepalive, settings, _is_usable)


@asynccontextmanager
async def _open_with_keepalive(settings: RabbitmqSettings) -> AsyncIterator[ManagementClient | ManagementError]:
    async with open_management(settings) as management:
        work = [management.keep_alive()] if isinstance(management, ManagementClient) else []
        async with background_tasks(*work, name="RabbitMQ management keepalive"):
            yield management


async def _is_usable(management: ManagementClient | ManagementError) -> bool:
    return isinstance(management, ManagementClient) and await management.is_usable()


def _patterns_for(parts: Sequence[str]) -> list[str]:
    """Return regular expressions that together match all of `parts`."""
    patterns: list[str] = []
    for part in map(re.escape, parts):
        if patterns and len(quote(joined := f"{patterns[-1]}|{part}", safe="")) <= MAX_PATTERN_LENGTH:
            patterns[-1] = joined
        else:
            patterns.append(part)
    return patterns
