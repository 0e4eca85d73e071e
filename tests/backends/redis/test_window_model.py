"""A model test of a consumer's window on a stream, with crashes, rebalances, lost commands and lost replies.

A real server runs the real scripts. All durations that it gets are very long, so the test decides when leases and
delays end.
"""

from __future__ import annotations

import itertools
import math
import random
import uuid
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from hypothesis import given, settings, strategies as st
from redis import Redis

from reliamq.parts.window import Entry
from reliamq.runtime.read_ahead import Account, Budget
from reliamq.spi import Delivery, Message, Retry
from reliamq_redis.catalog.names import PartitionKeys
from reliamq_redis.consuming.window import Changes, Grant, StreamWindow, order_of
from reliamq_redis.scripts import Script, script
from reliamq_redis.wire.records import (
    attempts_in,
    decode_fast,
    fields_of,
    format_attempts,
    internal_fields,
    message_of,
    parse_attempts,
)
from tests.support.partition_model import PartitionModel
from tests.support.servers.own_redis import OwnServer

PREFETCH = 8
FETCHED = 5
FOREVER = 86_400_000
WALL_AHEAD = 1e9
DELAYED = math.inf
"""The due time of a delayed retry in the model, until the server brings it back."""
ACQUIRE = script("acquire")
FETCH = script("fetch")
WRITE = script("write")


@pytest.fixture(scope="module", params=["redis", "valkey"])
def client(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Redis]:
    """A client of a private server without persistence."""
    server = OwnServer(tmp_path_factory.mktemp("window") / "server", request.param, "appendonly no\n")
    with Redis("127.0.0.1", server.port) as client:
        yield client
    server.process.kill()


class Stream(PartitionModel[Message]):
    """A stream on the server, and the consumer that owns it.

    Attributes:
        due_at: When each delayed retry is due, by message id. These wait outside the stream.
        token: The consumer's fencing token.
        reached: The last entry that the consumer has fetched.
    """

    window: StreamWindow

    def __init__(self, client: Redis, generator: random.Random) -> None:
        super().__init__()
        self.client = client
        self.generator = generator
        self.due_at: dict[str, float] = {}
        self.keys = PartitionKeys(f"{uuid.uuid4()}", 0, "g")
        client.xgroup_create(self.keys.stream, "g", "0", mkstream=True)

    def publish(self, message: Message) -> None:
        if message.only_group is None:
            self.model.publish(message.id, message)
        fields = fields_of(message)
        self.client.xadd(self.keys.stream, dict(zip(fields[::2], fields[1::2], strict=True)))

    def name(self, entry: Entry[Message]) -> str:
        return entry.content.id

    # --- Scripts ----------------------------------------------------------------------------------------------------

    def run(self, script: Script, keys: Sequence[str], *arguments: Any) -> Any:
        return self.client.eval(script.text, len(keys), *keys, "g", *arguments)

    def run_fetch(self, token: int, start: str, count: int) -> Any:
        keys = self.keys
        return self.run(
            FETCH, [keys.stream, keys.state, keys.delayed, keys.waiting], token, FOREVER, 0, start, count, 1 << 30
        )

    def run_write(self, token: int, changes: Changes, *, last: bool) -> bool:
        keys = self.keys
        attempts = [part for name, counts in changes.attempts.items() for part in (name, format_attempts(counts))]
        delayed = [part for name, _, fields in changes.postponed for part in (name, FOREVER, len(fields), *fields)]
        arguments = [
            *(token, 0 if last else FOREVER, 0),
            *(len(changes.acknowledged), *changes.acknowledged),
            *(len(changes.cleared), *changes.cleared),
            *(len(changes.attempts), *attempts),
            *delayed,
        ]
        names = [keys.stream, keys.state, keys.attempts, keys.delayed, keys.waiting]
        return bool(self.run(WRITE, names, *arguments))

    # --- Server state -----------------------------------------------------------------------------------------------

    def message_at(self, name: bytes | str) -> str:
        """Return the id of the message in an entry of the stream."""
        return self.client.xrange(self.keys.stream, name, name)[0][1][b"id"].decode()

    def make_due(self) -> None:
        """Let the next fetch bring back the delayed retries that are due."""
        for name in self.client.zrange(self.keys.delayed, 0, -1):
            identity = self.message_at(name)
            if self.due_at[identity] <= self.now:
                self.client.zadd(self.keys.delayed, {name: 1})
                self.model.change(identity, due=self.now)
                self.model.stored[identity] = self.model[identity]

    def check(self) -> None:
        """Check that the server has each unfinished message once, and where the model says."""
        pending = {entry["message_id"] for entry in self.client.xpending_range(self.keys.stream, "g", "-", "+", 1000)}
        delayed = set(self.client.zrange(self.keys.delayed, 0, -1))
        assert delayed == set(self.client.hkeys(self.keys.waiting))
        assert not pending & delayed
        position = self.client.xinfo_groups(self.keys.stream)[0]["last-delivered-id"].decode()
        live = dict[str, bytes]()
        for name, fields in self.client.xrange(self.keys.stream):
            if name in pending | delayed or order_of(name.decode()) > order_of(position):
                identity = fields[b"id"].decode()
                assert identity not in live, "the server has a message twice"
                live[identity] = name
        for identity, known in self.model.stored.items():
            assert (identity in live) is not known.finished, known
            assert (live.get(identity) in delayed) is (known.due == DELAYED), known

    def is_empty(self) -> bool:
        keys = self.keys
        pending = self.client.xpending(keys.stream, "g")["pending"]
        return not pending and not self.client.exists(keys.attempts, keys.delayed, keys.waiting)

    # --- Consumer actions -------------------------------------------------------------------------------------------

    def begin(self, process: str) -> None:
        """Give the partition to a process."""
        self.process = process
        keys = self.keys
        reply = self.run(ACQUIRE, [keys.stream, keys.state, keys.attempts], process, FOREVER)
        self.token, is_new, died, position, possible_poison, attempts, *_ = reply
        assert self.token
        assert not is_new
        known = {n.decode(): parse_attempts(t.decode()) for n, t in zip(attempts[::2], attempts[1::2], strict=True)}
        self.reached = position.decode()
        grant = Grant(False, self.reached, bool(died), possible_poison.decode(), known, (WALL_AHEAD, WALL_AHEAD))
        self.window = StreamWindow("g", grant, Account(Budget(1 << 30)), prefetch=PREFETCH)
        self.add_fetched(self.pending("0-0"), was_pending=True)
        self.window.finish_recovery()

    def pending(self, start: str) -> list[Any]:
        entries: list[Any] = []
        while True:
            _, page, *_ = self.run_fetch(self.token, start, FETCHED)
            entries += page
            if len(page) < FETCHED:
                return entries
            start = page[-1][0].decode()

    def fetch(self, *, replied: bool = True) -> None:
        """Fetch entries, as a consumer does."""
        if not (capacity := min(self.window.capacity, FETCHED)):
            return
        self.make_due()
        position, entries, *_ = self.run_fetch(self.token, ">", capacity)
        if not replied:
            return
        if order_of(position.decode()) > order_of(self.reached):
            entries = self.pending(self.reached)
        if entries:
            self.reached = entries[-1][0].decode()
        self.add_fetched(entries, was_pending=False)

    def add_fetched(self, entries: Sequence[Any], *, was_pending: bool) -> None:
        for name, fields in entries:
            message = message_of("t", fields)
            notes = internal_fields(fields)
            if not was_pending and decode_fast("t", fields):
                self.window.add_new(message, name.decode())
            elif message.only_group is None:
                carried = attempts_in(notes)
                self.window.add_fetched(
                    message, name.decode(), carried, rewritable=True, was_pending=was_pending, now=self.now
                )
            else:
                self.window.skip(name.decode())

    def write(self, *, last: bool = False) -> bool:
        """Write the changes, and return whether the reply arrived. The command or its reply may be lost."""
        outcome = self.generator.choice(["written"] * 6 + ["command lost", "reply lost"])
        changes = self.window.changes()
        if outcome != "command lost":
            finished = self.model.keys() & {self.message_at(name) for name in changes.acknowledged}
            assert all(self.model[identity].finished for identity in finished), "acknowledged before it was handled"
            assert self.run_write(self.token, changes, last=last)
            self.model.store()
        if outcome != "written":
            self.window.requeue_changes(changes)
        return outcome == "written"

    def exchange(self) -> None:
        self.fetch()
        while not self.write():
            pass

    def postpone(self) -> None:
        """Let an attempt fail, and its message wait outside the stream."""
        if entry := self.draw(self.generator):
            message = entry.content
            delay = self.generator.choice([1.0, 100.0])
            self.due_at[message.id] = self.now + delay
            self.model.retry(message.id, due=DELAYED, non_blocking=True, counts=True)
            delivery = Delivery(message, "g", "", (), 0, 0, False)
            self.window.postpone(entry, Retry(delivery, timedelta(seconds=delay), keep_order=False))

    # --- Crashes and rebalances -------------------------------------------------------------------------------------

    def crash(self) -> None:
        """Let the consumer crash, perhaps after a last write."""
        if self.generator.random() < 0.3:
            self.write()
        self.model.lose(died=True)
        self.client.hset(self.keys.state, "until", 1)  # its lease is over

    def close(self) -> None:
        """Release the partition gracefully, with all state written."""
        self.window.release_all()
        self.model.release_all()
        while not self.write(last=True):
            pass

    def reassign(self, process: str) -> None:
        """Assign the partition to another process, and check that the previous owner is fenced (C12)."""
        token = self.token
        window = self.window
        self.now += 5
        self.begin(process)
        before = self.client.hgetall(self.keys.state)
        assert self.run_fetch(token, ">", 5) is None
        assert not self.run_write(token, window.changes(), last=self.generator.random() < 0.5)
        assert self.client.hgetall(self.keys.state) == before


@pytest.mark.soak
@settings(max_examples=100, deadline=None)
@given(st.randoms(use_true_random=True), st.integers(20, 120))
def test_every_message_is_acknowledged_once_in_key_order_with_its_attempt_count(
    client: Redis, generator: random.Random, steps: int
) -> None:
    """C1 C2 C3 C4 C6 C12"""
    stream = Stream(client, generator)
    processes = (f"process {number}" for number in itertools.count())
    for number in range(30):
        key = generator.choice([b"a", b"b", b"c", b"\xff", None])
        only = "h" if generator.random() < 0.1 else None
        attributes = ("t", b"body", f"{number}", "Thing", "tests", datetime.now(UTC))
        stream.publish(Message(*attributes, key=key, only_group=only))
    stream.begin(next(processes))
    for _ in range(steps):
        match generator.choices(["act", "fetch", "postpone", "reconnect", "crash", "close"], [70, 18, 9, 4, 4, 4])[0]:
            case "act":
                stream.act(generator)
            case "fetch":
                stream.fetch(replied=generator.random() > 0.2)
            case "postpone":
                stream.postpone()
            case "reconnect":
                stream.model.lose(died=False)
                stream.begin(stream.process)
            case "crash":
                stream.crash()
                stream.reassign(next(processes))
            case "close":
                stream.close()
                stream.reassign(next(processes))
        stream.write()
        stream.check()
        stream.now += 1
    stream.finish_all()

    assert stream.is_empty()
    client.flushdb()
