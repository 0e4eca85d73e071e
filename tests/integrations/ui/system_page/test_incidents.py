"""The system page and `reliamq status --all` put problems first, and follow a loss until it is repaired."""

from __future__ import annotations

import json

import pytest
from typer.testing import Result

from reliamq import Reliamq
from tests.core.history.reconciling import run_command
from tests.integrations.ui.conftest import client_of
from tests.integrations.ui.system_page.services import System, by_name, problems_of, token_of

pytestmark = [pytest.mark.anyio, pytest.mark.full]


async def run_status(app: Reliamq, *arguments: str) -> Result:
    return await run_command(app, "status", "checked:app", "--all", *arguments)


def verdicts(view: dict) -> dict[str, str]:
    return {flow["group"]: flow["verdict"]["text"] for flow in view["groups"]}


async def test_the_page_and_the_command_put_the_same_problem_first(system: System) -> None:
    await system.add("shop", ["orders"])
    await system.add("billing", ["charges"] * 2, note="card 4111")
    async with system.running("shop", "billing", "ledger"):
        view = await system.view(
            "shop",
            lambda view: (
                set(verdicts(view).values()) == {"none missing"}
                and [problem["text"] for problem in view["problems"]] == ["There are 2 dead letters in group ledger."]
            ),
        )
        text = await run_status(system.create_app("shop"), "--max-age", "1h")
        printed = json.loads((await run_status(system.create_app("shop"), "--json")).stdout)

    levels = [(service["name"], service["level"]) for service in view["services"]]
    assert levels == [("ledger", "warning"), ("billing", "ok"), ("shop", "ok")]
    assert (printed["problems"], printed["groups"]) == (view["problems"], view["groups"])
    assert text.exit_code == 0
    assert text.stdout.splitlines()[0] == (
        "warning: ledger: There are 2 dead letters in group ledger. "
        f"Fix the cause and replay. {system.urls['ledger']}/failures"
    )
    assert "relay, worker, reliamq " in text.stdout

    async with client_of(system.pages["ledger"], headers={"authorization": f"Bearer {token_of('ledger')}"}) as client:
        answer = await client.post("/evidence", json={"query": {"kind": "summary", "path": []}})
    assert "card 4111" not in answer.raise_for_status().text


async def test_max_age_fails_for_a_service_that_cannot_be_read(system: System) -> None:
    app = system.create_app("shop", services={"billing": {**system.entry_for("billing"), "token": token_of("shop")}})

    result = await run_status(app, "--max-age", "1h")

    assert result.exit_code == 1
    assert "unknown: billing: It cannot be read: the token was refused" in result.stdout
    assert "the outbox of service 'billing': the age of its messages is unknown" in result.stderr


@pytest.mark.timeout(600)
async def test_a_loss_names_its_publishers_until_they_have_repaired_it(system: System) -> None:
    for count in (1, 3):
        system.copy_database("billing", "backup")
        await system.add("shop", ["orders"] * count)
        await system.settle("shop")
        await system.settle("billing")
    system.copy_database("backup", "billing")

    async with system.running("billing"):
        view = await system.view("billing", lambda view: "not verified" in str(view["losses"]))
        assert [duty["publisher"] for duty in view["losses"][0]["duties"]] == ["shop"]
        assert verdicts(view)["billing"] == by_name(view)["shop"]["verdict"]["text"] == "not checked"

        async with system.running("shop"):
            view = await system.view("ledger", lambda view: verdicts(view).get("billing") == "3 missing")
            assert "3 sent messages are missing in group billing of billing." in problems_of(view, "shop")
            assert view["losses"][0]["duties"][0]["verdict"]["url"] == (
                f"{system.urls['shop']}/reconciliation?state=missing&topic=orders&group=billing"
            )
            assert "The database of billing has lost data." in await system.html("billing", "/")
            assert "  shop (3 missing): reliamq reconcile" in (await run_status(system.create_app("ledger"))).stdout

            await system.create_app("shop").reconcile(repair=True)
            view = await system.view("billing", lambda view: view["losses"] and not view["losses"][0]["is_open"])

    assert verdicts(view)["billing"] == "none missing"
