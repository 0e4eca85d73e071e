"""`reliamq history` prints the chain of a message as a tree or as JSON."""

from __future__ import annotations

import json
import re
import shlex
import shutil
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import anyio
import pytest

from reliamq import Reliamq, Settings, outbox
from tests import ROOT
from tests.integrations.cli.conftest import Run
from tests.support.docs import python, reliamq, running, untitled
from tests.support.local_app import Order
from tests.support.waiting import wait_until

EXAMPLE = ROOT / "examples" / "tracking"
STEP = re.compile(r"^\$ (.*)\n((?:[^$`].*\n)*)", re.MULTILINE)
VARIABLE = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+Z|[0-9a-f]{8}-[0-9a-f-]{27}")


def masked(output: str) -> str:
    return VARIABLE.sub("…", output)


@pytest.mark.full("tutorial")
def test_the_readme_of_the_example_shows_the_chain_of_an_order_across_two_services(tmp_path: Path) -> None:
    folder = shutil.copytree(EXAMPLE, tmp_path / "tracking", ignore=shutil.ignore_patterns("*.db*"))
    steps = STEP.findall((folder / "README.md").read_text("utf-8"))

    def prints(arguments: list[str], expected: str) -> bool:
        return masked(reliamq(folder, *arguments).stdout) == masked(expected)

    with ExitStack() as processes:
        for line, expected in steps:
            program, *arguments = shlex.split(line)
            if program == "python":
                python(folder, *arguments)
            elif arguments[0] == "run":
                processes.enter_context(running(folder, *arguments))
            else:
                wait_until(partial(prints, arguments, expected))

    assert [line for line, expected in steps if expected] == [f"reliamq history shop:app {key}" for key in (4711, 4712)]
    assert masked(untitled("operations/history.md", "console", "$ reliamq history shop:app 4711")) == masked(
        "$ {}\n{}".format(*steps[-2])
    )

    # The other service finds the same chain from its last key
    (placed,) = json.loads(reliamq(folder, "history", "fulfillment:app", "P-4711", "--json").stdout)["messages"]
    (paid,) = placed["caused"]
    (shipped,) = paid["caused"]
    assert [message["service"] for message in (placed, paid, shipped)] == ["shop", "shop", None]
    assert (shipped["key"], shipped["correlation_id"], shipped["causation_id"]) == ("P-4711", placed["id"], paid["id"])


def add_orders(folder: Path, account: str, *headers: dict[str, str]) -> None:
    app = Reliamq(Settings(broker=f"embedded:///{folder}/broker.db", database=f"sqlite:///{folder}/database.db"))
    orders = app.topic("orders", Order, key=lambda order: order.account)

    async def add() -> None:
        await app.create_tables()
        async with app, app.transaction() as session:
            for number, message_headers in enumerate(headers):
                outbox.add(
                    session, orders, Order(number=987654321, account=account), id=f"m{number}", headers=message_headers
                )

    anyio.run(add)


def test_the_tree_has_a_branch_for_each_caused_message(run: Run, folder: Path) -> None:
    add_orders(folder, "ada", {}, {"causationid": "m0"}, {"causationid": "m1"}, {"causationid": "m0"})

    titles = [line for line in run("history", "orders:app", "ada").stdout.splitlines() if "Order" in line]

    assert [title.replace("Order on orders, key ada, id ", "") for title in titles] == [
        "m0",
        "├─ m1",
        "│  └─ m2",
        "└─ m3",
    ]


@pytest.mark.full
def test_user_text_is_escaped_and_no_body_is_shown(run: Run, folder: Path) -> None:
    add_orders(folder, "a\x1b[2J\nb", {"correlationid": "\x1b]0;title\x07", "causationid": "x\n└─ forged"})

    tree = run("history", "orders:app", "m0").stdout
    as_json = run("history", "orders:app", "m0", "--json").stdout

    assert "key a\\x1b[2J\\nb" in tree
    assert "caused by x\\n└─ forged" in tree
    assert json.loads(as_json)["messages"][0]["key"] == "a\x1b[2J\nb"
    assert [text for text in ("\x1b", "987654321") if text in tree + as_json] == []


@pytest.mark.full
def test_an_empty_or_truncated_result_is_explained(run: Run, folder: Path) -> None:
    add_orders(folder, "ada", {}, {})

    empty = run("history", "orders:app", "4711")
    truncated = run("history", "orders:app", "ada", "--limit", "1")
    with_tenant = run("history", "orders:app", "ada", "--tenant", "acme")

    assert (empty.returncode, empty.stdout) == (1, "")
    assert "no message has the id, key or correlation id '4711'" in empty.stderr
    assert "set outbox.keep" in empty.stderr
    assert (truncated.returncode, "raise --limit" in truncated.stderr) == (0, True)
    assert (with_tenant.returncode, "tenant" in with_tenant.stderr) == (2, True)
