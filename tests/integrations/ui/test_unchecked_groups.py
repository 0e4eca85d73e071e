"""The dashboard does not present this application's figures as those of all services."""

from pathlib import Path

import pytest

from tests.core.history.reconciling import Service
from tests.integrations.ui.conftest import operator_client, poll_page

pytestmark = pytest.mark.anyio
HTML = {"accept": "text/html"}


@pytest.mark.full
async def test_the_groups_of_other_services_and_a_check_that_never_ran_are_named(tmp_path: Path) -> None:
    await Service(tmp_path, "billing").handle("billing").start()
    shop = Service(tmp_path, reconcile={"every": "1m"}).handle("mail")
    await shop.start()

    async with operator_client(shop.app) as dashboard:
        await poll_page(dashboard, "/", lambda page: page["history"])  # the captions appear with the charts
        overview = (await dashboard.get("/", headers=HTML)).text
        assert "Only in the groups below." in overview
        assert 'outbox <span class="badge warn">not checked</span>' in overview

        for path in ("/", "/topics", "/topic?topic=orders"):
            assert "<code>billing</code> on <code>orders</code>" in (await dashboard.get(path, headers=HTML)).text
            assert [entry["group"] for entry in (await dashboard.get(path)).json()["unchecked"]] == ["billing"]
