"""What a member of a group knows of a Redis stream, through crashes, handovers, lost commands and lost answers.

A real server runs the real scripts, so that the test covers both the window of a member and the server.  Leases end and
delays are over when the test says so, because all times that the server gets are very long.
"""

from __future__ import annotations

import itertools
import math
import random
import shutil
import subprocess
import tempfile
import time
import uuid
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings, strategies as st
from redis import Redis

from reliamq.parts.window import Entry
from reliamq.spi import Delivery, Message, Retry
from reliamq_redis.catalog.names import ShareKeys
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
from tests.support.servers.redis import RedisServers, ValkeyServers

PREFETCH, FETCHED = 8, 5
FOR_EVER = 86_400_000
WALL_AHEAD = 1e9
AWAY = math.inf
"""The due time of a late retry in the model, until the server brings it back."""
ACQUIRE, FETCH, WRITE = script("acquire"), script("fetch"), script("write")


@pytest.fixture(scope="module", params=[RedisServers, ValkeyServers], ids=["redis", "valkey"])
def client(request: pytest.FixtureRequest) -> Iterator[Redis]:
    """A client of a server of its own, which keeps nothing."""
    folder = Path(tempfile.mkdtemp(prefix="reliamq-lane-"))  # pytest's own folders have names too long for a socket
    command = [request.param.server_program(), "--port", "0", "--unixsocket", f"{folder}/socket", "--save", ""]
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL) as server:
        while not (folder / "socket").exists():
            time.sleep(0.01)
        with Redis(unix_socket_path=f"{folder}/socket") as client:
            yield client
        server.terminate()
    shutil.rmtree(folder)


class Stream(PartitionModel[Message]):
    """A stream on the server, and the member that has it.

    back_at: when each late retry is due, by the id of its message.  Late retries wait outside the stream.
    token: identifies the member to the server.  reached: the last entry that the member has fetched.
    """

    window: StreamWindow

    def __init__(self, client: Redis, lots: random.Random) -> None:
        super().__init__()
        self.client, self.lots = client, lots
        self.back_at: dict[str, float] = {}
        self.keys = ShareKeys(f"{uuid.uuid4()}", 0, "g")
        client.xgroup_create(self.keys.stream, "g", "0", mkstream=True)

    def publish(self, message: Message) -> None:
        if message.only_group is None:
            self.model.publish(message.id, message)
        fields = fields_of(message)
        self.client.xadd(self.keys.stream, dict(zip(fields[::2], fields[1::2], strict=True)))

    def name(self, entry: Entry[Message]) -> str:
        return entry.content.id

    # --- the server's scripts --------------------------------------------------------------------------------------

    def run(self, script: Script, keys: Sequence[str], *arguments: Any) -> Any:
        return self.client.eval(script.text, len(keys), *keys, "g", *arguments)

    def run_fetch(self, token: int, start: str, count: int) -> Any:
        keys = self.keys
        return self.run(FETCH, [keys.stream, keys.state, keys.delayed, keys.waiting], token, FOR_EVER, 0, start, count)

    def run_write(self, token: int, changes: Changes, *, last: bool) -> bool:
        keys = self.keys
        attempts = [part for name, one in changes.attempts.items() for part in (name, format_attempts(one))]
        away = [part for name, _, fields in changes.postponed for part in (name, FOR_EVER, len(fields), *fields)]
        arguments = [
            *(token, 0 if last else FOR_EVER, 0),
            *(len(changes.acknowledged), *changes.acknowledged),
            *(len(changes.cleared), *changes.cleared),
            *(len(changes.attempts), *attempts),
            *away,
        ]
        names = [keys.stream, keys.state, keys.attempts, keys.delayed, keys.waiting]
        return bool(self.run(WRITE, names, *arguments))

    # --- what the server has ---------------------------------------------------------------------------------------

    def message_at(self, name: bytes | str) -> str:
        """Return the id of the message in an entry of the stream."""
        return self.client.xrange(self.keys.stream, name, name)[0][1][b"id"].decode()

    def bring_forward(self) -> None:
        """Let the next fetch bring back the late retries that are due."""
        for name in self.client.zrange(self.keys.delayed, 0, -1):
            identity = self.message_at(name)
            if self.back_at[identity] <= self.now:
                self.client.zadd(self.keys.delayed, {name: 1})
                self.model.change(identity, due=self.now)
                self.model.stored[identity] = self.model[identity]

    def check(self) -> None:
        """Check that the server has each unfinished message once, and where the model says."""
        pending = {one["message_id"] for one in self.client.xpending_range(self.keys.stream, "g", "-", "+", 1000)}
        away = set(self.client.zrange(self.keys.delayed, 0, -1))
        assert away == set(self.client.hkeys(self.keys.waiting))
        assert not pending & away
        position = self.client.xinfo_groups(self.keys.stream)[0]["last-delivered-id"].decode()
        live = dict[str, bytes]()
        for name, fields in self.client.xrange(self.keys.stream):
            if name in pending | away or order_of(name.decode()) > order_of(position):
                identity = fields[b"id"].decode()
                assert identity not in live, "the server has a message twice"
                live[identity] = name
        for identity, known in self.model.stored.items():
            assert (identity in live) is not known.finished, known
            assert (live.get(identity) in away) is (known.due == AWAY), known

    def is_empty(self) -> bool:
        keys = self.keys
        pending = self.client.xpending(keys.stream, "g")["pending"]
        return not pending and not self.client.exists(keys.attempts, keys.delayed, keys.waiting)

    # --- what a member does ----------------------------------------------------------------------------------------

    def begin(self, process: str) -> None:
        """Give the share to a process."""
        self.process, keys = process, self.keys
        answer = self.run(ACQUIRE, [keys.stream, keys.state, keys.attempts], process, FOR_EVER)
        self.token, is_new, died, position, suspect, attempts, _ = answer
        assert self.token
        assert not is_new
        known = {n.decode(): parse_attempts(t.decode()) for n, t in zip(attempts[::2], attempts[1::2], strict=True)}
        self.reached = position.decode()
        grant = Grant(False, self.reached, bool(died), suspect.decode(), known, (WALL_AHEAD, WALL_AHEAD))
        self.window = StreamWindow("g", grant, prefetch=PREFETCH)
        self.add_fetched(self.pending("0-0"), was_pending=True)
        self.window.finish_recovery()

    def pending(self, start: str) -> list[Any]:
        entries: list[Any] = []
        while True:
            _, page, _, _ = self.run_fetch(self.token, start, FETCHED)
            entries += page
            if len(page) < FETCHED:
                return entries
            start = page[-1][0].decode()

    def fetch(self, *, answered: bool = True) -> None:
        """Fetch entries, as a share does."""
        if not (room := min(self.window.capacity, FETCHED)):
            return
        self.bring_forward()
        position, entries, _, _ = self.run_fetch(self.token, ">", room)
        if not answered:
            return
        if order_of(position.decode()) > order_of(self.reached):
            entries = self.pending(self.reached)
        if entries:
            self.reached = entries[-1][0].decode()
        self.add_fetched(entries, was_pending=False)

    def add_fetched(self, entries: Sequence[Any], *, was_pending: bool) -> None:
        for name, fields in entries:
            message, notes = message_of("t", fields), internal_fields(fields)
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
        """Write the changes, and return whether the answer came.  The command may be lost, or its answer."""
        fate = self.lots.choice(["written"] * 6 + ["command lost", "answer lost"])
        changes = self.window.changes()
        if fate != "command lost":
            finished = self.model.keys() & {self.message_at(name) for name in changes.acknowledged}
            assert all(self.model[identity].finished for identity in finished), "acknowledged before it was handled"
            assert self.run_write(self.token, changes, last=last)
            self.model.store()
        if fate != "written":
            self.window.requeue_changes(changes)
        return fate == "written"

    def exchange(self) -> None:
        self.fetch()
        while not self.write():
            pass

    def postpone(self) -> None:
        """Let an attempt fail, and its message wait outside the stream."""
        if entry := self.draw(self.lots):
            message, delay = entry.content, self.lots.choice([1.0, 100.0])
            self.back_at[message.id] = self.now + delay
            self.model.retry(message.id, due=AWAY, non_blocking=True, counts=True)
            delivery = Delivery(message, "g", "", (), 0, 0, False)
            self.window.postpone(entry, Retry(delivery, timedelta(seconds=delay), keep_order=False))

    # --- how a member ends -----------------------------------------------------------------------------------------

    def crash(self) -> None:
        """Let the member die, perhaps after a last write."""
        if self.lots.random() < 0.3:
            self.write()
        self.model.lose(died=True)
        self.client.hset(self.keys.state, "until", 1)  # its lease is over

    def close(self) -> None:
        """Let the member release the share, so that the next one knows everything."""
        self.window.release_all()
        self.model.release_all()
        while not self.write(last=True):
            pass

    def give_to(self, process: str) -> None:
        """Give the share to another process.  Check that the member before can change nothing any more (C12)."""
        token, window = self.token, self.window
        self.now += 5
        self.begin(process)
        before = self.client.hgetall(self.keys.state)
        assert self.run_fetch(token, ">", 5) is None
        assert not self.run_write(token, window.changes(), last=self.lots.random() < 0.5)
        assert self.client.hgetall(self.keys.state) == before


@pytest.mark.soak  # it runs on real servers, an example for many seconds of work
@settings(max_examples=100, deadline=None)
@given(st.randoms(use_true_random=True), st.integers(20, 120))
def test_whatever_happens_every_message_is_finished_once_in_its_keys_order_with_its_attempts(
    client: Redis, lots: random.Random, steps: int
) -> None:
    """C1 C2 C3 C4 C6 C12"""
    stream, processes = Stream(client, lots), (f"process {number}" for number in itertools.count())
    for number in range(30):
        key, only = lots.choice([b"a", b"b", b"c", b"\xff", None]), "h" if lots.random() < 0.1 else None
        facts = ("t", b"body", f"{number}", "Thing", "tests", datetime.now(UTC))
        stream.publish(Message(*facts, key=key, only_group=only))
    stream.begin(next(processes))
    for _ in range(steps):
        match lots.choices(["act", "fetch", "send away", "blip", "crash", "close"], [70, 18, 9, 4, 4, 4])[0]:
            case "act":
                stream.act(lots)
            case "fetch":
                stream.fetch(answered=lots.random() > 0.2)
            case "send away":
                stream.postpone()
            case "blip":
                stream.model.lose(died=False)
                stream.begin(stream.process)
            case "crash":
                stream.crash()
                stream.give_to(next(processes))
            case "close":
                stream.close()
                stream.give_to(next(processes))
        stream.write()
        stream.check()
        stream.now += 1
    stream.finish_all()

    assert stream.is_empty()
    client.flushdb()
