"""The overview and `reliamq status` show what a deploy has left behind, and the progress of a migration."""

import json
import sys
from pathlib import Path

import anyio
import pytest
from typer.testing import CliRunner

from reliamq.cli.commands import command
from tests.integrations.ui.conftest import operator_client, poll_page
from tests.support.services import Service, broker_in

HTML = {"accept": "text/html"}


@pytest.mark.anyio
async def test_the_overview_names_a_former_group_and_a_migration(tmp_path: Path) -> None:
    await Service(tmp_path, handles=["billing", "mail"]).publish([1])
    shop = Service(
        tmp_path, handles=["billing"], broker=broker_in(tmp_path, "new"), previous_broker=broker_in(tmp_path)
    )
    await shop.start()

    async with operator_client(shop.app) as dashboard:
        page = await poll_page(dashboard, "/", lambda page: page["migration"])
        text = (await dashboard.get("/", headers=HTML)).text

    assert [finding["subject"] for finding in page["deployment"]] == ["former group 'mail' of topic 'orders'"]
    assert "reliamq groups remove MODULE:APP mail" in text
    assert "\nprevious_broker is still needed" in text


@pytest.mark.full
def test_the_status_command_prints_them_too(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    anyio.run(Service(tmp_path, handles=["billing", "mail"]).publish, [1])
    shop = Service(
        tmp_path, handles=["billing"], broker=broker_in(tmp_path, "new"), previous_broker=broker_in(tmp_path)
    )
    anyio.run(shop.start)
    monkeypatch.setitem(sys.modules, "shop", shop)
    monkeypatch.setattr(sys, "path", list(sys.path))

    text = CliRunner().invoke(command("status"), ["shop:app"], catch_exceptions=False).stdout
    document = json.loads(CliRunner().invoke(command("status"), ["shop:app", "--json"]).stdout)

    assert "risks-messages: former group 'mail' of topic 'orders'" in text
    assert text.endswith("previous_broker is still needed\n")
    assert [finding["severity"] for finding in document["findings"]] == ["risks-messages"]
    assert document["migration"]["is_complete"] is False
