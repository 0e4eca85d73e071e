"""The application of the guide to routers works as written."""

from __future__ import annotations

import pytest

from tests.support.docs import commands, reliamq, running, titled
from tests.support.waiting import wait_until

PAGE = "guides/routers.md"


@pytest.mark.full("tutorial")
def test_a_worker_runs_the_selected_group_of_an_included_router(tmp_path):
    for title in ("store_topics.py", "store_billing.py", "store.py"):
        (tmp_path / title).write_text(titled(PAGE, title))
    (tmp_path / "reliamq.toml").write_text('broker = "embedded:///broker.db"\ndatabase = "sqlite:///store.db"\n')
    (tmp_path / "orders.jsonl").write_text('{"order": 7, "account": "ada"}\n')
    billing, _ = commands(PAGE, "reliamq")
    billing[billing.index("--workers") + 1] = "1"

    assert reliamq(tmp_path, "publish", "store:app", "orders", "--file", "orders.jsonl").returncode == 0
    with running(tmp_path, *billing) as log:
        wait_until(lambda: "billing order 7" in log.read_text())

    assert "close_the_day" not in log.read_text()
