"""`reliamq publish` and `reliamq relay` on topics with a serializer."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.docs import reliamq, running
from tests.support.servers.closed_port import CLOSED_ADDRESS
from tests.support.waiting import wait_until

FILES = """
from google.protobuf.source_context_pb2 import SourceContext

from reliamq import Reliamq
from reliamq.serializers import Protobuf, Raw

app = Reliamq()
app.topic("names", SourceContext, groups=["g"], serializer=Protobuf(registry=False))
app.topic("scans", bytes, groups=["g"], serializer=Raw())
"""
ORDERS = """
from pydantic import BaseModel

from reliamq import Reliamq
from reliamq.serializers import Avro

class Order(BaseModel): ...

app = Reliamq()
app.topic("orders", Order, groups=["g"], serializer=Avro({"type": "record", "name": "Order", "fields": []}))
"""
HANDLER = """
@app.handler(app.topics["orders"], group="g", effects="repeatable")
async def ship(order: Order) -> None: ...
"""


@pytest.fixture
def project(tmp_path: Path) -> Path:
    (tmp_path / "reliamq.toml").write_text('broker = "embedded:///broker.db"\ndatabase = "sqlite:///app.db"\n')
    (tmp_path / "files.py").write_text(FILES)
    (tmp_path / "orders.py").write_text(ORDERS)
    (tmp_path / "lines").write_text('{"file_name": "a"}\n{"fileName": "b"}\n{"name": "c"}\n{}\n')
    return tmp_path


@pytest.mark.full
def test_publish_reads_protobuf_from_json_and_refuses_bytes(project: Path) -> None:
    names = reliamq(project, "publish", "files:app", "names", "--file", "lines", "--id-field", "file_name")
    scans = reliamq(project, "publish", "files:app", "scans", "--file", "lines")

    assert (names.returncode, names.stdout) == (2, "2 confirmed, 2 not\n")
    assert 'no field named "name"' in names.stderr
    assert "the id is missing" in names.stderr
    assert scans.returncode == 2
    assert "cannot be read from JSON" in scans.stderr


@pytest.mark.full
def test_a_relay_needs_no_registry(project: Path) -> None:
    with running(project, "relay", "orders:app") as log:
        wait_until(lambda: "relaying from" in log.read_text())

    assert "registry" not in log.read_text().replace(str(project), "")


@pytest.mark.full
def test_a_supervised_relay_runs_while_the_workers_cannot_reach_the_registry(project: Path) -> None:
    with (project / "reliamq.toml").open("a") as settings:
        settings.write(f'start_deadline = 0\n[registry]\nurl = "http://{CLOSED_ADDRESS}"\n')
    (project / "orders.py").write_text(ORDERS + HANDLER)

    with running(project, "run", "orders:app", "--workers", "1", "--relay") as log:
        wait_until(lambda: "or the schema registry; restarting" in log.read_text())
        wait_until(lambda: "relaying from" in log.read_text())
