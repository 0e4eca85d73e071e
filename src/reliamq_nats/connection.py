"""Sends requests over one connection.  The client must not reconnect by itself: it would send old requests late."""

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
from reliamq.spi import BrokerUnavailable, ConfigurationError, NotPermitted
from reliamq_nats.private import OwnClient
from reliamq_nats.settings import NatsSettings

ANSWER_SECONDS = 5.0
LEAVE_AFTER_SECONDS = 2.0
"""A failed request ends the connection if JetStream has served no other request through it for this long."""
ELECTION_SECONDS = 4.0
"""The shortest time after a leader's last heartbeat at which NATS elects another."""
LEADER_CHECKS = 5
NOTES = "reliamq-notes"
NO_STREAM, NO_MESSAGE = 10059, 10037
NO_CLUSTER = b'"err_code":10008'
NO_JETSTREAM = (
    "JetStream does not answer; is it switched on (nats-server -js)? A server whose disk is full switches it off "
    "until it is restarted. Behind a leaf node, check the setting 'domain'"
)
Request = tuple[str, bytes, dict[str, str] | None]  # a subject, a payload and headers


class Connection:
    """Connects to any server of the URL when it is needed.

    Attributes:
        client: The latest client, which may be closed.
        api: The prefix of the subjects of JetStream's API.
        interruptions: Counts the events after which a server may have older data: connects, and broken reads.
    """

    def __init__(self, settings: NatsSettings) -> None:
        self.url = settings.url
        self.client = OwnClient()
        self.api = f"$JS.{settings.domain}.API" if settings.domain else "$JS.API"
        self.interruptions = 0
        self._settings = settings
        self._servers = random.sample(settings.servers, len(settings.servers))
        self._connecting = asyncio.Lock()
        self._connect_failure: BrokerUnavailable | None = None
        self._served_at = 0.0
        self._inbox, self._numbers = self.client.new_inbox(), itertools.count()
        # By the subject of the answer
        self._waiting: dict[str, tuple[str, asyncio.Future[Msg | Exception], Client]] = {}

    @contextmanager
    def reaching(self) -> Iterator[None]:
        """Turn the client's exceptions into reliamq's."""
        try:
            yield
        except (Error, OSError) as error:
            if isinstance(error, ssl.SSLCertVerificationError) or "authorization violation" in str(error).lower():
                raise ConfigurationError(f"{self.url}: check the credentials and certificates: {error}") from error
            raise BrokerUnavailable(self.url, str(error) or "no answer in time") from error

    async def connected(self) -> Client:
        """Return a connected client.  Raises BrokerUnavailable, and ConfigurationError for wrong credentials."""
        earlier_failure = self._connect_failure
        async with self._connecting:
            if self.client.is_connected:
                return self.client

            # Callers that queued behind a failed attempt share its error, so that their timeouts do not add up
            if self._connect_failure is not None and self._connect_failure is not earlier_failure:
                raise self._connect_failure

            for remaining in reversed(range(len(self._servers))):
                server = self._servers.pop(0)
                self._servers.append(server)  # after a failure, now or later, the others are tried first
                try:
                    self.client = await self._open(server)
                    break
                except BrokerUnavailable as error:
                    if not remaining:
                        self._connect_failure = error
                        raise

            self.interruptions += 1
            self._served_at = time.monotonic()
            return self.client

    async def _open(self, server: str) -> OwnClient:
        """Connect to a server, unless it is cut off from its cluster.

        For some seconds such a server may still answer as the leader, without the writes that were confirmed to this
        process through another server.
        """
        client = OwnClient()
        with self.reaching():
            await start_whole(self._connect(client, server), client.close, self.url)

        try:
            await self._leader_info(client, NOTES, (NO_STREAM,))
        except BaseException:
            await close_in_time(client.close(), self.url)
            raise

        return client

    async def _connect(self, client: Client, server: str) -> None:
        own = self._settings
        password, token = (secret and secret.get_secret_value() for secret in (own.password, own.token))
        options: dict[str, Any] = {"allow_reconnect": False, "ping_interval": 2, "pending_size": 0, "token": token}
        options |= {"user": own.username, "password": password, "user_credentials": own.creds_file}
        options |= {"nkeys_seed": own.nkey_file, "tls": own.ssl_context()}
        # These apply to the first connection too, whatever allow_reconnect says. 0 attempts would mean no limit.
        options |= {"max_reconnect_attempts": 1, "reconnect_time_wait": 0}
        options |= {"closed_cb": partial(self._hear_end, client)}
        async with AsyncExitStack() as on_failure:
            await on_failure.enter_async_context(client)
            await client.connect(f"nats://{server}", self._hear_error, **options)
            await client.subscribe(f"{self._inbox}.*", cb=self._hear_answer)
            on_failure.pop_all()

    async def _hear_answer(self, answer: Msg) -> None:
        if (waiting := self._waiting.pop(answer.subject, None)) is not None:
            waiting[1].set_result(answer)

    async def _hear_error(self, error: Exception) -> None:
        """End the requests that the server forbids.  Other errors end the connection or let a request time out."""
        for inbox in [one for one, (to, *_) in self._waiting.items() if f'to "{to.lower()}"' in str(error).lower()]:
            self._waiting.pop(inbox)[1].set_result(NotPermitted(self.url, str(error), "see the page on NATS"))

    async def _hear_end(self, client: Client) -> None:
        for inbox in [inbox for inbox, (*_, sender) in self._waiting.items() if sender is client]:
            self._waiting.pop(inbox)[1].set_result(BrokerUnavailable(self.url, "the connection has ended"))

    async def ask_all(self, requests: Sequence[Request]) -> list[Msg | Exception]:
        """Send requests in order, and return the answer or the error of each.  Raises only if nothing was sent."""
        client = await self.connected()
        answers = await self._ask(client, requests)

        if any(map(_is_served, answers)):
            self._served_at = time.monotonic()
        elif answers:
            await self._leave_if_cut_off(client)

        return answers

    async def _leave_if_cut_off(self, client: Client) -> None:
        """Close the connection after a failed request, unless other requests show that the server works.

        A server that is partitioned from its cluster still answers pings, so the client would stay with it.
        """
        if client.is_connected and time.monotonic() - self._served_at > LEAVE_AFTER_SECONDS:
            await close_in_time(client.close(), self.url)

    async def _ask(self, client: Client, requests: Sequence[Request]) -> list[Msg | Exception]:
        loop = asyncio.get_running_loop()
        answers = {f"{self._inbox}.{next(self._numbers)}": loop.create_future() for _ in requests}
        try:
            with self.reaching():
                for (subject, payload, headers), inbox in zip(requests, answers, strict=True):
                    self._waiting[inbox] = subject, answers[inbox], client
                    await client.publish(subject, payload, inbox, headers)
                for answer in answers.values():
                    if not answer.done() and not (await asyncio.wait([answer], timeout=ANSWER_SECONDS))[0]:
                        raise TimeoutError
                return [answer.result() for answer in answers.values()]
        except BrokerUnavailable as error:
            return [answer.result() if answer.done() else error for answer in answers.values()]
        finally:
            for inbox in answers:
                self._waiting.pop(inbox, None)

    def reply_in(self, answer: Msg | Exception, *expected: int) -> dict[str, Any]:
        """Return what JetStream has answered, or nothing for an error with an expected code.  Raise any other error."""
        if isinstance(answer, Exception):
            raise answer
        if not answer.data:
            raise BrokerUnavailable(self.url, NO_JETSTREAM)
        reply: dict[str, Any] = json.loads(answer.data)
        if (error := reply.get("error")) is None or error.get("err_code") in expected:
            return {} if error else reply
        if error.get("err_code") == 10074:
            raise ConfigurationError(f"{self.url}: this server is in no cluster; add ?replicas=1 to the URL")
        raise BrokerUnavailable(self.url, f"JetStream says: {error.get('description')}")

    async def call(self, api: str, *expected: int, **request: object) -> dict[str, Any]:
        """Call JetStream's API; see `reply_in`."""
        (answer,) = await self.ask_all([(f"{self.api}.{api}", json.dumps(request).encode(), None)])
        return self.reply_in(answer, *expected)

    async def stream_info(self, stream: str, *expected: int) -> dict[str, Any]:
        """Return the state of a stream, including every confirmed write.

        Args:
            stream: The name of the stream.
            expected: The codes of errors for which the result is empty.

        Raises:
            BrokerUnavailable: Only a replica that may be stale has answered, or none.
        """
        client = await self.connected()
        try:
            return await self._leader_info(client, stream, expected)
        except BrokerUnavailable:
            await self._leave_if_cut_off(client)
            raise

    async def _leader_info(self, client: Client, stream: str, expected: Sequence[int]) -> dict[str, Any]:
        subject = f"{self.api}.STREAM.INFO.{stream}"
        for attempt in range(LEADER_CHECKS):
            await asyncio.sleep(0.05 * attempt)  # a new leader hears from its followers a moment after the election
            (answer,) = await self._ask(client, [(subject, b"{}", None)])
            info = self.reply_in(answer, *expected)
            if _is_from_leader(info):
                return info

        raise BrokerUnavailable(self.url, f"stream {stream} has no leader that reaches a majority of its replicas")


def _is_served(answer: Msg | Exception) -> bool:
    """Return whether an answer shows that the server is in contact with JetStream."""
    if isinstance(answer, Exception):
        return isinstance(answer, NotPermitted)
    if not answer.data:
        return (answer.headers or {}).get("Status") != "503"  # no responders
    return NO_CLUSTER not in answer.data[:200]


def _is_from_leader(info: Mapping[str, Any]) -> bool:
    """Return whether a stream's state comes from a leader that cannot have been replaced yet.

    While a stream has no leader, every replica answers `STREAM.INFO` with its own state.
    """
    cluster = info.get("cluster")
    if cluster is None:
        return True

    followers = [
        replica
        for replica in cluster.get("replicas", ())
        # "active" is the time since the last contact in nanoseconds, or 0 if there was none
        if (replica["active"] or replica["current"]) and replica["active"] < ELECTION_SECONDS * 10**9
    ]
    return bool(cluster.get("leader")) and 2 * (1 + len(followers)) > int(info["config"]["num_replicas"])
