"""A 20 MB body crosses each broker through kills, dead-lettering and replay, and a backlog of them fits in memory."""

import json
import signal
import sys
from contextlib import asynccontextmanager
from dataclasses import replace
from hashlib import sha256

import anyio
import pytest
from sqlalchemy import text

from reliamq import outbox
from tests import ROOT
from tests.backends.all.large_service import Scan, create_app, peak_memory
from tests.support.brokers import ON
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS
from tests.support.waiting import eventually

pytestmark = [pytest.mark.anyio, pytest.mark.full]

BODY_BYTES = 20_000_000
BACKLOG = 50
MAX_GROWTH_BYTES = 24 * BODY_BYTES
"""A worker needs about 8 bodies, and glibc may retain as much again after it has been freed.

The handler's concurrency alone would allow 32: 16 bodies, each with its decoded copy.
"""
NETWORKED = [pytest.param(name, marks=[pytest.mark.xdist_group(name), pytest.mark.soak]) for name in ON]


@asynccontextmanager
async def process(folder, role):
    command = [sys.executable, "-m", "tests.backends.all.large_service", str(folder), role]
    async with await anyio.open_process(command, cwd=ROOT, stdout=None, stderr=None) as child:
        try:
            yield child
        finally:
            if child.returncode is None:
                child.kill()


async def archived(app, count):
    """Wait for this many effects, and return the message id and the digest of each."""

    async def read():
        async with app.transaction() as session:
            rows = (await session.execute(text("SELECT id, digest FROM archive"))).all()
        return len(rows) >= count and sorted(map(tuple, rows))

    return await eventually(read, PROGRAM_TIMEOUT_SECONDS)


def configure(name, request, folder, topic):
    settings = {"database": f"sqlite:///{folder}/database.db"}
    if name == "embedded":
        (folder / "bodies").mkdir()
        settings |= {"broker": f"embedded:///{folder}/broker.db", "object_store": {"url": f"{folder}/bodies"}}
    else:
        broker = ON[name](request.getfixturevalue(name))
        store = request.getfixturevalue("seaweedfs").new_store()
        options = {**broker.options, "partitions": 2}
        settings |= {"broker": broker.url, "backends": {name: options}, "object_store": store}
    (folder / "settings.json").write_text(json.dumps([topic, settings]))


@pytest.fixture(params=["embedded", *NETWORKED])
def broker_name(request, tmp_path, topic):
    configure(request.param, request, tmp_path, topic)
    return request.param


async def test_a_large_body_survives_kills_and_a_replay_and_memory_stays_bounded(broker_name, tmp_path, topic):
    app = create_app(tmp_path)
    scans = app.topics[topic]
    document = "0123456789" * (BODY_BYTES // 10)
    digest = sha256(document.encode()).hexdigest()
    stop = anyio.Event()

    async with app, anyio.create_task_group() as tasks:
        async with app.transaction() as session:
            await session.execute(text("CREATE TABLE archive (id TEXT, digest TEXT)"))
            outbox.add(session, scans, Scan(document=document), id="large")

        for role in ("dying relay", "dying worker"):
            async with process(tmp_path, role) as child:
                assert await child.wait() == -signal.SIGKILL

        # It has the same key, so it is handled after every copy of the large message
        async with app.transaction() as session:
            outbox.add(session, scans, Scan(document=""), id="small")
        tasks.start_soon(app.run_relay, stop)

        async with process(tmp_path, "worker") as worker:
            assert [message_id for message_id, _ in await archived(app, 1)] == ["small"]
            (tmp_path / "repaired").touch()

            async with app.dead_letters() as queue:
                letters = await queue.list(topic=topic)
                assert {letter.message.id for letter in letters} == {"large"}
                await queue.replay(letters)
            assert (await archived(app, 2))[0] == ("large", digest)

            # All of them refer to the same object, which saves 49 uploads
            (tmp_path / "hold").touch()
            reference = replace(letters[0].message, sequence=None, only_group=None)
            for number in range(BACKLOG):
                await app.publish(replace(reference, id=f"backlog-{number}", key=b"%d" % number))
            await anyio.sleep(1)
            (tmp_path / "hold").unlink()

            rows = await archived(app, 2 + (5 if broker_name == "embedded" else BACKLOG))
            growth = peak_memory(worker.pid) - int((tmp_path / "memory").read_text())
        stop.set()

    sys.stdout.write(f"the worker grew by {growth / 1e6:.0f} MB\n")
    assert growth < MAX_GROWTH_BYTES
    assert len(set(rows)) == len(rows)
    assert {found for message_id, found in rows if message_id != "small"} == {digest}
