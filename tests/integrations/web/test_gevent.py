"""`reliamq.sync` in a process that gevent has patched, as in gunicorn's gevent workers."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.databases import KINDS, database_url
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS

PROGRAM = """
from gevent import monkey
monkey.patch_all()

import sys
from contextlib import asynccontextmanager

import gevent
from pydantic import BaseModel
from sqlalchemy import text

from reliamq import ConfigurationError, Reliamq, Settings, outbox, sync

class Placed(BaseModel):
    number: int

@asynccontextmanager
async def lifespan(app):
    try:
        sync.publish(app, orders, Placed(number=0))
    except ConfigurationError:
        print("refused in the event loop")
    yield

app = Reliamq(Settings(broker=sys.argv[1], database=sys.argv[2]), lifespan=lifespan)
orders = app.topic("orders", Placed, groups=["billing"])

def view(number):
    with sync.transaction(app) as session:
        outbox.add(session, orders, Placed(number=number))
        session.flush()
        gevent.sleep(0.01)
    return sync.publish(app, orders, Placed(number=number)).message_id

view(0)
requests = gevent.joinall([gevent.spawn(view, number) for number in range(1, 11)], raise_error=True)
with sync.transaction(app) as session:
    print(session.scalar(text("SELECT count(*) FROM reliamq_outbox")), len({request.value for request in requests}))
"""

FORKING = """
from gevent import monkey
monkey.patch_all()

import os
import sys

import gevent
from pydantic import BaseModel
from sqlalchemy.orm import Session

from reliamq import Reliamq, Settings, outbox
from reliamq.database import open_sync_engine

class Placed(BaseModel):
    number: int

app = Reliamq(Settings(broker=sys.argv[1], database=sys.argv[2]))
orders = app.topic("orders", Placed, groups=["billing"])

def commit():
    with open_sync_engine(sys.argv[2]) as engine:
        outbox.create_tables(engine)
        with Session(engine) as session, session.begin():
            outbox.add(session, orders, Placed(number=1))

commit()
if (child := os.fork()) == 0:
    commit()
    gevent.wait()
    os._exit(0)
print(os.waitpid(child, 0)[1])
"""


@pytest.mark.full
@pytest.mark.parametrize("driver", KINDS)
def test_concurrent_greenlets_use_transactions_and_publish(
    driver: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    urls = [f"embedded:///{tmp_path}/broker.db", database_url(request, driver, tmp_path)]

    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, *urls], capture_output=True, text=True, timeout=PROGRAM_TIMEOUT_SECONDS
    )

    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.splitlines() == ["refused in the event loop", "11 10"]


@pytest.mark.full
def test_a_forked_child_does_not_continue_the_notifications_of_its_parent(postgresql_url: str, tmp_path: Path) -> None:
    command = [sys.executable, "-c", FORKING, f"embedded:///{tmp_path}/broker.db", postgresql_url]

    done = subprocess.run(command, capture_output=True, text=True, timeout=PROGRAM_TIMEOUT_SECONDS)

    assert (done.stderr, done.stdout) == ("", "0\n")
