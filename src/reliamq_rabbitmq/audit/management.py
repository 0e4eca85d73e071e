"""Asks RabbitMQ's management HTTP API, and changes nothing.  A question without an answer raises ManagementError.

Queues are asked for without their statistics, which are seconds old and slow to collect.
"""

from __future__ import annotations

import asyncio
import re
import ssl
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from shlex import quote as quoted
from typing import Any, TypeVar
from urllib.parse import quote

import httpx
from pydantic import BaseModel, Field, TypeAdapter, ValidationError

from reliamq_rabbitmq.settings import RabbitmqSettings

__all__ = ["Declared", "Management", "ManagementError", "Node", "OperatorPolicy", "Policy", "open_management"]

T = TypeVar("T")
PAGE = 500
NAMES_AT_ONCE = 10
"""How many names one request asks for, so that their pattern is not too long for a URL."""
CONNECT_SECONDS = 3.0
OK, UNAUTHORIZED, FORBIDDEN, NOT_FOUND = 200, 401, 403, 404
NODE_COLUMNS = (
    "name,running,partitions,mem_alarm,disk_free_alarm,disk_free_limit,applications.name,applications.version"
)
ENABLE = (
    "Enable it on each node (rabbitmq-plugins enable rabbitmq_management) and set 'management_url' to where it listens."
)
ELSEWHERE = "Set 'management_url' to where the management API listens."


class Declared(BaseModel):
    """An exchange or a queue, as it was declared."""

    name: str
    type: str
    durable: bool
    auto_delete: bool
    internal: bool = False
    exclusive: bool = False
    arguments: dict[str, Any]
    policy: str | None = None  # the name of the users' policy that is in effect
    members: frozenset[str] | None = None  # the nodes that have a quorum queue; None if the broker does not tell
    online: frozenset[str] | None = None  # those of them that are online


class Policy(BaseModel):
    """A policy that users have set."""

    name: str
    definition: dict[str, Any]  # its settings, by their names


class OperatorPolicy(Policy):
    """A policy that operators have set, which is in effect besides the policy of users."""

    pattern: re.Pattern[str]
    applies_to: str = Field(alias="apply-to")
    priority: int = 0


class Node(BaseModel):
    name: str
    running: bool
    partitions: list[str] = []  # the names of the nodes that it has lost sight of
    mem_alarm: bool = False
    disk_free_alarm: bool = False
    disk_free_limit: int | str | None = None
    applications: list[dict[str, str]] = []


class _Binding(BaseModel):
    destination: str
    routing_key: str


class _Page(BaseModel):
    items: list[Declared]
    page_count: int


class ManagementError(Exception):
    """The management API did not answer a question."""

    def __init__(self, detail: str, fix: str, *, reached: bool = True) -> None:
        super().__init__(detail)  # the reason, without passwords
        # fix: what to do about it.  reached: False if no server answered at all
        self.detail, self.fix, self.reached = detail, fix, reached


class Management:
    """Asks the management API of one node, which tells of all nodes."""

    def __init__(self, client: httpx.AsyncClient, settings: RabbitmqSettings, address: str) -> None:
        self._client, self._settings, self._address = client, settings, address  # http(s)://host:port
        self._host = quote(settings.virtual_host, safe="")

    async def greeted(self) -> Management | ManagementError:
        """Return this object if the API answers and lets the user in, or the error that says why not."""
        try:
            await self._ask("overview")
        except ManagementError as error:
            return error
        return self

    async def nodes(self) -> list[Node]:
        """Return all nodes of the cluster, running or not.  Raises ManagementError."""
        return _read(list[Node], await self._ask("nodes", columns=NODE_COLUMNS))

    async def exchanges(self, parts: Sequence[str]) -> Mapping[str, Declared]:
        """Return the exchanges of the virtual host whose names contain one of `parts`, by name."""
        return await self._named("exchanges", parts)

    async def queues(self, parts: Sequence[str]) -> Mapping[str, Declared]:
        """Return the queues of the virtual host whose names contain one of `parts`, by name."""
        return await self._named("queues", parts)

    async def bindings(self, exchange: str) -> frozenset[tuple[str, str]]:
        """Return the queues and exchanges bound to an exchange, with their routing keys; none if it does not exist."""
        path = f"exchanges/{self._host}/{quote(exchange, safe='')}/bindings/source"
        bindings = _read(list[_Binding], await self._ask(path, otherwise=[]))
        return frozenset((binding.destination, binding.routing_key) for binding in bindings)

    async def policies(self) -> list[Policy]:
        """Return the policies of the virtual host, both of users and of operators."""
        users = _read(list[Policy], await self._ask(f"policies/{self._host}"))
        return [*users, *_read(list[OperatorPolicy], await self._ask(f"operator-policies/{self._host}"))]

    async def has_flag(self, name: str) -> bool:
        """Return whether a feature flag is enabled.  Raises ManagementError, also if the user is no administrator."""
        flags = _read(list[dict[str, Any]], await self._ask("feature-flags"))
        return any(flag.get("name") == name and flag.get("state") == "enabled" for flag in flags)

    async def _named(self, path: str, parts: Sequence[str]) -> Mapping[str, Declared]:
        """Return the exchanges or queues whose names contain one of `parts`.  path: `exchanges` or `queues`."""
        found = dict[str, Declared]()
        for start in range(0, len(parts), NAMES_AT_ONCE):
            pattern = "|".join(map(re.escape, parts[start : start + NAMES_AT_ONCE]))
            number, pages = 1, 1
            while number <= pages:
                query: dict[str, str | int] = {
                    "name": pattern,
                    "use_regex": "true",
                    "disable_stats": "true",
                    "page_size": PAGE,
                }
                page = _read(_Page, await self._ask(f"{path}/{self._host}", **query, page=number))
                found |= {one.name: one for one in page.items}
                number, pages = number + 1, page.page_count
        return found

    async def _ask(self, path: str, *, otherwise: Any = None, **query: str | int) -> Any:
        """Return the answer to a GET request.  otherwise: what to return if `path` does not exist; None: an error."""
        try:
            response = await self._client.get(f"{self._address}/api/{path}", params=query)
        except (httpx.HTTPError, httpx.InvalidURL) as error:
            detail = f"nobody answers at {self._address}: {str(error) or type(error).__name__}"
            raise ManagementError(detail, ENABLE, reached=False) from error
        if response.status_code == NOT_FOUND and otherwise is not None:
            return otherwise
        if response.status_code != OK:
            raise self._refusal(response)
        try:
            return response.json()
        except ValueError as error:
            raise ManagementError(f"{self._address} answers no JSON", ELSEWHERE) from error

    def _refusal(self, response: httpx.Response) -> ManagementError:
        user, reason = quoted(self._settings.credentials[0]), _reason(response)
        detail = f"{self._address} answers {response.status_code} {reason}".rstrip()
        if response.status_code not in (UNAUTHORIZED, FORBIDDEN):
            return ManagementError(detail, ELSEWHERE)
        if "virtual host" in reason:
            permit = f"set_permissions -p {quoted(self._settings.virtual_host)} {user} '.*' '.*' '.*'"
        else:
            permit = f"set_user_tags {user} {'administrator' if 'administrator' in reason else 'monitoring'}"
        return ManagementError(f"{detail} to user {user}", f"Correct user and password, or: rabbitmqctl {permit}")


def _read(kind: type[T], told: Any) -> T:
    try:
        return TypeAdapter(kind).validate_python(told)
    except ValidationError as error:
        first = error.errors()[0]
        detail = f"the management API answers otherwise than reliamq knows it: {first['loc']} {first['msg']}"
        raise ManagementError(detail, "Look yourself, and tell reliamq's developers.") from error


def _reason(response: httpx.Response) -> str:
    try:
        return str(response.json()["reason"])
    except (ValueError, KeyError, TypeError):
        return response.reason_phrase


@asynccontextmanager
async def open_management(settings: RabbitmqSettings) -> AsyncIterator[Management | ManagementError]:
    """Yield the management API of a node that answers, or the error that says why none does."""
    seconds = settings.request_timeout_seconds
    async with httpx.AsyncClient(
        auth=settings.credentials,
        verify=settings.ssl_context() or ssl.create_default_context(),
        timeout=httpx.Timeout(seconds, connect=min(seconds, CONNECT_SECONDS)),
        trust_env=False,  # no proxy of the environment gets to see the password
    ) as client:
        # All at once: where a firewall swallows what is sent, each question would take its time
        # Without `management_url` these are all nodes
        asking = [Management(client, settings, address).greeted() for address in settings.management]
        answers = await asyncio.gather(*asking)
        refusals = [answer for answer in answers if isinstance(answer, ManagementError)]
        there = [answer for answer in answers if isinstance(answer, Management)]
        yield there[0] if there else max(refusals, key=lambda refusal: refusal.reached)
