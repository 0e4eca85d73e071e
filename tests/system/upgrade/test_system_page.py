"""The system page works while another service still runs version 0.3."""

import sys

import anyio
import pytest

from tests.core.history.reconciling import Service
from tests.core.history.test_diverged import FIRST, send_two_versions
from tests.integrations.ui.conftest import operator_client, poll_page
from tests.integrations.ui.system_page.services import by_name, problems_of
from tests.support.dashboards import TOKEN
from tests.system.upgrade.released import RELEASE_0_3, environment

pytestmark = [pytest.mark.anyio, pytest.mark.full("upgrade"), pytest.mark.usefixtures("_unhurried_history")]


async def test_an_old_service_is_unknown_and_has_its_link_and_its_groups(tmp_path):
    await send_two_versions(Service(tmp_path, groups=["billing"]), [FIRST])
    command = [sys.executable, "-m", "tests.system.upgrade.diverging", str(tmp_path)]

    def is_complete(view):
        groups = [(flow["service"], flow["lag"]) for flow in view["groups"]]
        return "runs reliamq 0.3" in problems_of(view, "billing") and groups == [("billing", 0)]

    async with await anyio.open_process(command, env=environment(RELEASE_0_3), stderr=None) as old:
        url = (await old.stdout.receive()).decode().strip()
        shop = Service(tmp_path, groups=["billing"], services={"billing": {"url": url, "token": TOKEN}})
        async with operator_client(shop.app) as client:
            view = await poll_page(client, "/system", is_complete)

    assert (by_name(view)["billing"]["level"], by_name(view)["billing"]["url"]) == ("unknown", f"{url.rstrip('/')}/")
