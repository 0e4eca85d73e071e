"""The replay command that a reconciliation prints can be run as it stands."""

import shlex

import pytest

from tests.core.history.reconciling import Service, run_command, totals_of

pytestmark = [pytest.mark.anyio, pytest.mark.full, pytest.mark.usefixtures("_unhurried_history")]


async def test_a_repeatable_handler_ends_with_the_latest_message_of_a_key(tmp_path):
    shop = Service(tmp_path, history={"keep": "1d"}).handle("billing", effects="repeatable")
    await shop.start()
    await shop.age(30)
    await shop.send(["older"])
    shop.lose("older")
    await shop.send(["latest"])
    await shop.work()

    _, *words = shlex.split(totals_of(await shop.app.reconcile()).replay_command)
    result = await run_command(shop.app, *words, "checked:app", "--yes")
    assert result.exit_code == 0, result.output
    await shop.send([])
    await shop.work()

    assert [message_id for _, message_id in shop.effects] == ["latest", "older", "latest"]
