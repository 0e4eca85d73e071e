"""The FastAPI program in the guide for existing applications works as written."""

import pytest

from tests import ROOT
from tests.support.docs import BLOCKS, python

PAGE = "guides/existing-application.md"
SCENARIO = """
from queue import Queue

from fastapi.testclient import TestClient
from sqlmodel import Session, SQLModel

import shop_exports
import shop_messaging
from reliamq import outbox
from shop_api import api
from shop_db import engine
from shop_exports import Export, start_export
from tests.support.timeouts import TIMEOUT_SECONDS
from tests.support.waiting import wait_until

mails, may_render = [], Queue()
shop_messaging.send_mail = mails.append
shop_exports.render_page = lambda number: may_render.get(timeout=TIMEOUT_SECONDS)
SQLModel.metadata.create_all(engine)


def read(export_id):
    with Session(engine) as session:
        export = session.get_one(Export, export_id)
        return export.percent, export.result


with TestClient(api) as client:
    with Session(engine) as session:
        outbox.add(session, shop_messaging.items, shop_messaging.ItemCreated(title="rolled back"))
        session.flush()
        session.rollback()

    assert client.post("/items", params={"title": "tea"}).json()["title"] == "tea"
    wait_until(lambda: mails)

    with Session(engine) as session:
        export_id = start_export(session).id

    for percent in range(0, 100, 10):  # the job waits in each step, until its progress is visible
        wait_until(lambda: read(export_id) == (percent, None))
        may_render.put("x")
    wait_until(lambda: read(export_id) == (100, "x" * 10))

assert mails == ["New in the shop: tea"], mails
"""
OTHER_ENDPOINT = """
from fastapi.testclient import TestClient
from sqlmodel import Session, SQLModel, select

from shop_api import SessionDep, api
from shop_db import Item, create_item, engine


@api.post("/visits")
def visit(session: SessionDep) -> list[str]:
    create_item(session, "last use")
    with engine.connect() as other:
        return list(other.scalars(select(Item.title)))


SQLModel.metadata.create_all(engine)
with TestClient(api) as client:
    assert client.post("/visits").json() == ["last use"]
"""
SETTINGS = {"RELIAMQ_BROKER": "embedded:///broker.db", "RELIAMQ_DATABASE": "sqlite:///shop.db"}


@pytest.fixture(autouse=True)
def write_files(tmp_path):
    for block in BLOCKS:
        if block.page == PAGE and block.title:
            (tmp_path / block.title).write_text(block.text)


@pytest.mark.full("tutorial")
def test_the_test_of_the_guide_passes(tmp_path):
    assert "1 passed" in python(tmp_path, "-m", "pytest", "-p", "no:cacheprovider")


@pytest.mark.full("tutorial")
def test_the_mail_follows_the_commit_and_a_running_job_shows_its_progress(tmp_path):
    python(tmp_path, "-c", f"import sys; sys.path.append({str(ROOT)!r})\n{SCENARIO}", **SETTINGS)


@pytest.mark.full("tutorial")
def test_a_commit_in_an_endpoint_that_publishes_nothing_is_still_a_commit(tmp_path):
    python(tmp_path, "-c", OTHER_ENDPOINT, **SETTINGS)
