"""Sends requests over one connection. The client's own reconnect is off, because it would send stale requests."""

import asyncio
import itertools
import json
import random
import ssl
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, contextmanager
from functools import partial
from typing import Any

from nats.aio.client import Client
from nats.aio.msg import Msg
from nats.errors import Error

from reliamq.parts.closing import close_in_time, start_whole
from reliamq.parts.credentials import Credentials, CredentialsUnavailable, reporting_login
from reliamq.runtime.inactivity import note_reply
from reliamq.spi import BrokerUnavailable, ConfigurationError, NotPermitted
from reliamq_nats.private import PatchedClient, create_client
from reliamq_nats.settings import NatsSettings

REQUEST_TIMEOUT_SECONDS = 5.0
ISOLATION_SECONDS = 2.0
"""A failed request closes the connection if JetStream has served no other request on it for this long."""
ELECTION_SECONDS = 4.0
"""The shortest time after a leader's last heartbeat at which NATS elects another."""
LEADER_CHECKS = 5
NOTES_STREAM = "reliamq-notes"

# JetStream error codes
NO_STREAM = 10059
NO_MESSAGE = 10037
REPLICAS_NOT_SUPPORTED = 10074
NO_CLUSTER = b'"err_code":10008'

NO_JETSTREAM = (
    "JetStream does not respond; is it enabled (nats-server -js)? A server whose disk is full disables it "
    "until it is restarted. Behind a leaf node, check the setting 'domain'"
)

Request = tuple[str, bytes, dict[str, str] | None]  # subject, payload and headers


class Connection:
    """Connects on demand to any server of the URL.

    Attributes:
        client: The latest client, which may be closed.
        api: The prefix of the subjects of JetStream's API.
        interruptions: Counts the events after which a server may have older data: connects, and broken reads.
        notes_missing: Whether the stream of notes did not exist at the last check.
    """

    def __init__(self, settings: NatsSettings) -> None:
        self.url = settings.url
        self.client = PatchedClient()
        self.api = f"$JS.{settings.domain}.API" if settings.domain else "$JS.API"
        self.interruptions = 0
        self.notes_missing = False
        self._settings = settings
        self._servers = random.sample(settings.servers, len(settings.servers))
        self._connecting = asyncio.Lock()
        self._connect_failure: BrokerUnavailable | None = None
        self._served_at = 0.0
        self._notes_current_until = 0.0
        self._inbox = self.client.new_inbox()
        self._request_ids = itertools.count()
        # The subject, future and client of each request, by its reply subject
        self._pending_requests: dict[str, tuple[str, asyncio.Future[Msg | Exception], Client]] = {}

    @contextmanager
    def translate_errors(self) -> Iterator[None]:
        """Translate the client's exceptions into reliamq's."""
        try:
            yield
        except (Error, OSError) as error:
            if isinstance(error, ssl.SSLCertVerificationError) or _is_rejected_login(error):
                raise ConfigurationError(f"{self.url}: check the credentials and certificates: {error}") from error
            raise BrokerUnavailable(self.url, str(error) or "no answer in time") from error

    async def connected(self) -> Client:
        """Return a connected client.

        Raises:
            BrokerUnavailable: No server can be reached.
            ConfigurationError: The credentials or certificates were rejected.
        """
        earlier_failure = self._connect_failure
        async with self._connecting:
            if self.client.is_connected:
                return self.client

            # Callers that queued behind a failed attempt share its error, so that their timeouts do not add up
            if self._connect_failure is not None and self._connect_failure is not earlier_failure:
                raise self._connect_failure

            try:
                self.client = await self._open_any()
            except BrokerUnavailable as error:
                self._connect_failure = error
                raise

            self.interruptions += 1
            self._served_at = time.monotonic()
            return self.client

    async def _open_any(self) -> PatchedClient:
        """Connect to the first server that accepts the connection. If none does, raise the error of the last one."""
        source = self._settings.credential_source
        try:
            credentials = None if source is None else await source.get()
        except CredentialsUnavailable as error:
            raise BrokerUnavailable(self.url, str(error)) from error

        remaining = len(self._servers)
        while True:
            remaining -= 1
            server = self._servers.pop(0)
            self._servers.append(server)  # after a failure, now or later, the others are tried first
            try:
                return await self._open(server, credentials)
            except BrokerUnavailable:
                if not remaining:
                    raise

    async def _open(self, server: str, credentials: Credentials | None) -> PatchedClient:
        """Connect to a server, unless it is partitioned from its cluster.

        For a few seconds such a server may still respond as the leader, although it lacks writes that another server
        has confirmed to this process.
        """
        client = await create_client()
        with self.translate_errors(), reporting_login(self._settings.credential_source, self.url, _is_rejected_login):
            await start_whole(self._connect(client, server, credentials), client.close, self.url)

        try:
            await self._leader_info(client, NOTES_STREAM, (NO_STREAM,))
        except BaseException:
            await close_in_time(client.close(), self.url)
            raise

        return client

    async def _connect(self, client: Client, server: str, credentials: Credentials | None) -> None:
        settings = self._settings
        options: dict[str, Any] = {
            "allow_reconnect": False,
            "ping_interval": 2,
            "pending_size": 0,
            "token": settings.token and settings.token.get_secret_value(),
            "user": settings.username,
            "password": settings.password and settings.password.get_secret_value(),
            "user_credentials": settings.creds_file,
            "nkeys_seed": settings.nkey_file,
            "tls": settings.ssl_context(),
            # These two also apply to the first connection, despite allow_reconnect. 0 attempts would mean no limit.
            "max_reconnect_attempts": 1,
            "reconnect_time_wait": 0,
            "closed_cb": partial(self._on_closed, client),
        }
        if credentials is not None:
            options["user"] = credentials.user or settings.username
            options["password" if options["user"] else "token"] = credentials.password

        async with AsyncExitStack() as on_failure:
            await on_failure.enter_async_context(client)
            await client.connect(f"nats://{server}", self._on_error, **options)
            await client.subscribe(f"{self._inbox}.*", cb=self._on_reply)
            on_failure.pop_all()

    async def _on_reply(self, response: Msg) -> None:
        if (pending := self._pending_requests.pop(response.subject, None)) is not None:
            pending[1].set_result(response)

    async def _on_error(self, error: Exception) -> None:
        """Fail the requests that violate a permission. Other errors close the connection or end in a timeout."""
        text = str(error).lower()
        for inbox, (subject, future, _) in list(self._pending_requests.items()):
            if f'to "{subject.lower()}"' in text:
                del self._pending_requests[inbox]
                future.set_result(NotPermitted(self.url, str(error), "see the page on NATS"))

    async def _on_closed(self, client: Client) -> None:
        for inbox, (_, future, sender) in list(self._pending_requests.items()):
            if sender is client:
                del self._pending_requests[inbox]
                future.set_result(BrokerUnavailable(self.url, "the connection was closed"))

    async def request_all(self, requests: Sequence[Request]) -> list[Msg | Exception]:
        """Send requests in order, and return the reply or the error of each. Raise only if nothing was sent."""
        client = await self.connected()
        responses = await self._request(client, requests)

        if any(map(_is_served, responses)):
            self._served_at = time.monotonic()
            note_reply()
        elif responses:
            await self._close_if_isolated(client)

        return responses

    async def _close_if_isolated(self, client: Client) -> None:
        """Close the connection after a failed request, unless other requests show that the server works.

        A server that is partitioned from its cluster still answers pings, so the client would stay with it.
        """
        if client.is_connected and time.monotonic() - self._served_at > ISOLATION_SECONDS:
            await close_in_time(client.close(), self.url)

    async def _request(self, client: Client, requests: Sequence[Request]) -> list[Msg | Exception]:
        loop = asyncio.get_running_loop()
        responses = {f"{self._inbox}.{next(self._request_ids)}": loop.create_future() for _ in requests}
        try:
            with self.translate_errors():
                for (subject, payload, headers), inbox in zip(requests, responses, strict=True):
                    self._pending_requests[inbox] = subject, responses[inbox], client
                    await client.publish(subject, payload, inbox, headers)

                for response in responses.values():
                    if not response.done() and not (await asyncio.wait([response], timeout=REQUEST_TIMEOUT_SECONDS))[0]:
                        raise TimeoutError

                return [response.result() for response in responses.values()]
        except BrokerUnavailable as error:
            return [response.result() if response.done() else error for response in responses.values()]
        finally:
            for inbox in responses:
                self._pending_requests.pop(inbox, None)

    def parse_reply(self, response: Msg | Exception, *expected: int) -> dict[str, Any]:
        """Parse a reply of the JetStream API. An `expected` error code gives an empty result; other errors raise."""
        if isinstance(response, Exception):
            raise response
        if not response.data:
            raise BrokerUnavailable(self.url, NO_JETSTREAM)

        reply: dict[str, Any] = json.loads(response.data)
        error = reply.get("error")
        if error is None:
            return reply

        if error.get("err_code") in expected:
            return {}
        if error.get("err_code") == REPLICAS_NOT_SUPPORTED:
            raise ConfigurationError(f"{self.url}: this server is not in a cluster; add ?replicas=1 to the URL")
        raise BrokerUnavailable(self.url, f"JetStream reports: {error.get('description')}")

    async def call(self, api: str, *expected: int, **request: object) -> dict[str, Any]:
        """Call JetStream's API; see `parse_reply`."""
        (response,) = await self.request_all([(f"{self.api}.{api}", json.dumps(request).encode(), None)])
        return self.parse_reply(response, *expected)

    async def stream_info(self, stream: str, *expected: int) -> dict[str, Any]:
        """Return the state of a stream, including every confirmed write.

        Args:
            stream: The name of the stream.
            expected: The codes of errors for which the result is empty.

        Raises:
            BrokerUnavailable: There was no reply, or only one from a replica that may be stale.
        """
        client = await self.connected()
        try:
            return await self._leader_info(client, stream, expected)
        except BrokerUnavailable:
            await self._close_if_isolated(client)
            raise

    async def confirm_notes_leader(self) -> bool:
        """Make sure that the next read of notes reflects every confirmed write, or raise BrokerUnavailable (S8).

        A leader that is partitioned from its cluster answers reads for several seconds after it was replaced. This
        sends a request only if an election could have taken place since the last check.

        Returns:
            Whether the stream exists.
        """
        await self.connected()
        return time.monotonic() < self._notes_current_until or bool(await self.stream_info(NOTES_STREAM, NO_STREAM))

    async def _leader_info(self, client: Client, stream: str, expected: Sequence[int]) -> dict[str, Any]:
        subject = f"{self.api}.STREAM.INFO.{stream}"
        for attempt in range(LEADER_CHECKS):
            await asyncio.sleep(0.05 * attempt)  # a new leader hears from its followers a moment after the election
            asked_at = time.monotonic()
            (response,) = await self._request(client, [(subject, b"{}", None)])
            info = self.parse_reply(response, *expected)
            if (seconds := _leader_lease_seconds(info)) > 0:
                if stream == NOTES_STREAM:
                    self.notes_missing = not info
                    self._notes_current_until = asked_at + seconds if info else 0.0
                return info

        raise BrokerUnavailable(self.url, f"stream {stream} has no leader that reaches a majority of its replicas")


def _is_rejected_login(error: Exception) -> bool:
    return "authorization violation" in str(error).lower()


def _is_served(response: Msg | Exception) -> bool:
    """Return whether an answer shows that the server is in contact with JetStream."""
    if isinstance(response, Exception):
        return isinstance(response, NotPermitted)
    return not has_no_responders(response) and NO_CLUSTER not in response.data[:200]


def has_no_responders(response: Msg | Exception) -> bool:
    """Return whether the server has discarded a request, because it knows of no subscriber."""
    return not isinstance(response, Exception) and not response.data and (response.headers or {}).get("Status") == "503"


def _leader_lease_seconds(info: Mapping[str, Any]) -> float:
    """Return for how much longer the server that has reported a stream's state cannot be replaced as its leader.

    While a stream has no leader, every replica answers `STREAM.INFO` with its own state.
    """
    cluster = info.get("cluster")
    if cluster is None:
        return ELECTION_SECONDS

    # "active" is the time since the last contact in nanoseconds, or 0 if there was none
    followers = [replica for replica in cluster.get("replicas", ()) if replica["active"] or replica["current"]]
    silences: list[float] = sorted([0.0, *(replica["active"] / 10**9 for replica in followers)])

    majority = int(info["config"]["num_replicas"]) // 2 + 1
    if not cluster.get("leader") or len(silences) < majority:
        return 0.0
    return ELECTION_SECONDS - silences[majority - 1]
