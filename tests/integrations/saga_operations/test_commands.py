"""`reliamq sagas`, the sagas in `reliamq status`, and the manual's page about them."""

from __future__ import annotations

import json
import re
from functools import partial
from pathlib import Path

import anyio
import pytest

from reliamq import Settings, Tenant
from tests.integrations.saga_operations.shop import check_out, create_app, row, store
from tests.support.docs import commands, reliamq, untitled

PAGE = "operations/sagas.md"
VARYING = re.compile(r"\d{4}-\S+Z|[0-9a-f-]{36}(\.[0-9a-f]{12})?|(?<=oldest for )\S+")


def write_app(folder: Path, settings: Settings, arguments: str = "") -> None:
    (folder / "reliamq.toml").write_text(f'broker = "{settings.broker}"\ndatabase = "{settings.database}"\n')
    imports = "from reliamq import Tenant\nfrom tests.integrations.saga_operations.shop import create_app\n"
    (folder / "shop.py").write_text(f"{imports}app = create_app({arguments})\n")


def test_the_output_matches_the_manual(tmp_path: Path, settings: Settings) -> None:
    write_app(tmp_path, settings)
    anyio.run(partial(check_out, create_app(settings), unpaid=["4711", "4712"], paid=["4713"]))

    status, listed, shown = (reliamq(tmp_path, *words).stdout for words in commands(PAGE, "reliamq"))
    as_json = json.loads(reliamq(tmp_path, "status", "shop:app", "--json").stdout)
    last_step = reliamq(tmp_path, "sagas", "show", "shop:app", "4713", "--limit", "1").stdout

    assert VARYING.sub("", status).endswith(VARYING.sub("", untitled(PAGE, "text", "saga checkout")))
    assert [line.split("\t")[0] for line in listed.splitlines()] == ["4711", "4712"]
    assert VARYING.sub("", shown) == VARYING.sub("", untitled(PAGE, "text", "checkout 4711"))
    assert (as_json["sagas"]["checkout"]["open"], "saga_errors" in as_json) == (2, False)
    assert "1 of 2 steps are not shown" in last_step
    assert re.findall(r"Z  (\w+)", last_step) == ["completed"]


@pytest.mark.full
def test_sensitive_state_needs_reveal_and_cannot_control_the_terminal(tmp_path: Path, settings: Settings) -> None:
    write_app(tmp_path, settings, "sensitive=True")
    anyio.run(store, create_app(settings), row("1", 1, state='"secret\x1b[2J\u202e"'))
    show = partial(reliamq, tmp_path, "sagas", "show", "shop:app")

    hidden = show("1")
    missing = show("2")
    unknown = show("1", "--saga", "returns")

    assert "secret" not in hidden.stdout
    assert "--reveal shows it" in hidden.stderr
    assert json.loads(show("1", "--json").stdout)[0]["state"] is None
    assert r"secret\x1b[2J\u202e" in show("1", "--reveal").stdout
    assert (missing.returncode, "no instance has the id '2'" in missing.stderr) == (1, True)
    assert (unknown.returncode, "no saga 'returns'; it has checkout" in unknown.stderr) == (2, True)


@pytest.mark.full
def test_all_tenants_are_listed_unless_one_is_selected(
    tmp_path: Path, settings: Settings, tenants: list[Tenant], broken_tenant: Tenant
) -> None:
    app = create_app(settings, tenants=tenants)
    anyio.run(partial(store, app, row("1", 20), row("2", 30), tenant="north"))
    anyio.run(partial(store, app, row("1", 10), tenant="south"))
    tenants.append(broken_tenant)
    listing = ", ".join(f"Tenant({tenant.name!r}, database={tenant.database!r})" for tenant in tenants)
    write_app(tmp_path, settings, f"tenants=[{listing}]")

    listed = reliamq(tmp_path, "sagas", "list", "shop:app", "--json", "--limit", "2")
    shown = reliamq(tmp_path, "sagas", "show", "shop:app", "1", "--tenant", "north", "--json")
    status = reliamq(tmp_path, "status", "shop:app").stdout

    instances = json.loads(listed.stdout)
    assert [(instance["tenant"], instance["id"]) for instance in instances] == [("south", "1"), ("north", "1")]
    assert (listed.returncode, "tenant 'east'" in listed.stderr, "raise --limit" in listed.stderr) == (2, True, True)
    assert (shown.returncode, [instance["tenant"] for instance in json.loads(shown.stdout)]) == (0, ["north"])
    assert "(id 1, tenant south)\nsagas of tenant east: not counted" in status
