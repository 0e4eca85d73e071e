"""Sends requests over one connection.  The client must not reconnect by itself: it would send old requests late."""

import asyncio
import itertools
import json
import random
import ssl
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager, suppress
from typing import Any

from nats.aio.client import Client
from nats.aio.msg import Msg
from nats.errors import Error

from reliamq.parts.closing import start_whole
from reliamq.spi import BrokerUnavailable, ConfigurationError, NotPermitted
from reliamq_nats.private import OwnClient
from reliamq_nats.settings import NatsSettings

ANSWER_SECONDS = 5.0
NO_STREAM, NO_MESSAGE = 10059, 10037
Request = tuple[str, bytes, dict[str, str] | None]  # a subject, a payload and headers


class Connection:
    """Connects to any server of the URL when it is needed.  client: the latest client, which may be closed."""

    def __init__(self, settings: NatsSettings) -> None:
        self._settings, self.url, self.client, self._connecting = settings, settings.url, Client(), asyncio.Lock()
        self._inbox, self._numbers = self.client.new_inbox(), itertools.count()
        self._waiting: dict[str, tuple[str, asyncio.Future[Msg | Exception]]] = {}  # by the subject of the answer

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
        async with self._connecting:
            servers = random.sample(self._settings.servers, len(self._settings.servers))
            while servers and not self.client.is_connected:
                server, client = servers.pop(), OwnClient()
                with suppress(*[BrokerUnavailable] if servers else []), self.reaching():  # the last one's error counts
                    await start_whole(self._connect(client, server), client.close, self.url)
                    self.client = client
        return self.client

    async def _connect(self, client: Client, server: str) -> None:
        own = self._settings
        password, token = (secret and secret.get_secret_value() for secret in (own.password, own.token))
        options: dict[str, Any] = {"allow_reconnect": False, "ping_interval": 2, "pending_size": 0, "token": token}
        options |= {"user": own.username, "password": password, "user_credentials": own.creds_file}
        options |= {"nkeys_seed": own.nkey_file, "tls": own.ssl_context()}
        async with AsyncExitStack() as on_failure:
            await on_failure.enter_async_context(client)
            await client.connect(f"nats://{server}", self._hear_error, closed_cb=self._hear_end, **options)
            await client.subscribe(f"{self._inbox}.*", cb=self._hear_answer)
            on_failure.pop_all()

    async def _hear_answer(self, answer: Msg) -> None:
        if (waiting := self._waiting.pop(answer.subject, None)) is not None:
            waiting[1].set_result(answer)

    async def _hear_error(self, error: Exception) -> None:
        """End the requests that the server forbids.  Other errors end the connection or let a request time out."""
        for inbox in [one for one, (to, _) in self._waiting.items() if f'to "{to.lower()}"' in str(error).lower()]:
            self._waiting.pop(inbox)[1].set_result(NotPermitted(self.url, str(error), "see the page on NATS"))

    async def _hear_end(self) -> None:
        while self._waiting and not self.client.is_connected:
            self._waiting.popitem()[1][1].set_result(BrokerUnavailable(self.url, "the connection has ended"))

    async def ask_all(self, requests: Sequence[Request]) -> list[Msg | Exception]:
        """Send requests in order, and return the answer or the error of each.  Raises only if nothing was sent."""
        client, loop = await self.connected(), asyncio.get_running_loop()
        answers = {f"{self._inbox}.{next(self._numbers)}": loop.create_future() for _ in requests}
        try:
            with self.reaching():
                for (subject, payload, headers), inbox in zip(requests, answers, strict=True):
                    self._waiting[inbox] = subject, answers[inbox]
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
            raise BrokerUnavailable(self.url, "JetStream does not answer; is it switched on (nats-server -js)?")
        reply: dict[str, Any] = json.loads(answer.data)
        if (error := reply.get("error")) is None or error.get("err_code") in expected:
            return {} if error else reply
        if error.get("err_code") == 10074:
            raise ConfigurationError(f"{self.url}: this server is in no cluster; add ?replicas=1 to the URL")
        raise BrokerUnavailable(self.url, f"JetStream says: {error.get('description')}")

    async def call(self, api: str, *expected: int, **request: object) -> dict[str, Any]:
        """Call JetStream's API; see :meth:`reply_in`."""
        (answer,) = await self.ask_all([(f"$JS.API.{api}", json.dumps(request).encode(), None)])
        return self.reply_in(answer, *expected)
