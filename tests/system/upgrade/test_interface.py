"""Every released name, command, setting, metric and route still exists, with the same meaning."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import pytest

from tests import ROOT
from tests.system.upgrade.interface import MODULES, WITH_THEIR_MODULES, has_module
from tests.system.upgrade.released import RELEASES
from tests.system.upgrade.snapshots import interface_of, stored_interface

Described = Mapping[str, Any]
BY_POSITION = ("POSITIONAL_ONLY", "POSITIONAL_OR_KEYWORD")
BY_NAME = ("KEYWORD_ONLY", "POSITIONAL_OR_KEYWORD")
MANY = ("VAR_POSITIONAL", "VAR_KEYWORD")
CHANGED = {"reliamq prove --deadline": "still 60, but 10 where a rule is broken on purpose and the broker is a file"}
"""Defaults that differ on purpose, with the reason."""
RENAMED_BASES = {"Surroundings", "_Section"}
"""Base classes that were defined in private modules, and have other names now."""


@pytest.mark.full("upgrade")
@pytest.mark.parametrize("release", RELEASES)
def test_the_stored_interface_matches_the_released_source(release: str) -> None:
    assert stored_interface(release) == interface_of(release)


def test_everything_that_was_released_is_still_offered() -> None:
    today = interface_of("today")

    assert [(release, change) for release in RELEASES for change in breaks(stored_interface(release), today)] == []


def test_the_comparison_covers_every_module_that_the_docs_promise() -> None:
    paragraph = (ROOT / "docs" / "reference/compatibility.md").read_text("utf-8").split("The public modules are")[1]
    listed = re.findall(r"`([\w.]+)`", paragraph.split("\n\n")[0])
    promised = {name if name.startswith("reliamq") else f"reliamq.{name}" for name in listed}
    promised.remove("reliamq.parts")  # the API reference lists its modules
    for page in (ROOT / "docs" / "reference" / "api").glob("*.md"):
        for name in re.findall(r"^::: (\S+)", page.read_text("utf-8"), re.MULTILINE):
            is_module = has_module(name) and name.islower()
            promised.add(name if is_module else name.rpartition(".")[0])

    assert {name for name in promised if not name.startswith(WITH_THEIR_MODULES)} <= set(MODULES)
    assert all(map(has_module, MODULES))


def breaks(released: Mapping[str, Described], today: Mapping[str, Described]) -> Iterator[str]:
    """Yield a description of each breaking change."""
    for name, before in released.items():
        now = today.get(name)
        if now is None:
            yield f"{name} is gone"
            continue
        if before["kind"] != now["kind"]:
            yield f"{name} was a {before['kind']} and is a {now['kind']}"
        if gone := set(before.get("bases", ())) - set(now.get("bases", ())) - RENAMED_BASES:
            yield f"{name} is no {', '.join(sorted(gone))} any more"
        if before.get("takes") != now.get("takes"):
            yield f"{name} took {before['takes']} values and takes {now['takes']}"
        if now.get("required") and not before["required"]:
            yield f"{name} has to be given"
        if "default" in before and before["default"] != now.get("default") and name not in CHANGED:
            yield f"{name} was {before['default']} by default and is {now.get('default')}"
        if before["kind"] == "setting" and not _accepts(now, before["least"], before["most"]):
            yield f"{name} refuses what it took: now {now['least']} to {now['most']}"
        yield from (f"{name}: {fault}" for fault in faults(before.get("parameters"), now.get("parameters")))
    for name in today.keys() - released.keys():
        command = re.split(", argument | --", name)[0]
        if today[name].get("required") and command in released:
            yield f"{name} is new and has to be given"


def _accepts(setting: Described, least: float | None, most: float | None) -> bool:
    """Return whether a setting accepts this range. None means no bound."""
    low, high = setting["least"], setting["most"]
    return (low is None or (least is not None and low <= least)) and (
        high is None or (most is not None and high >= most)
    )


def faults(before: Sequence[Described] | None, now: Sequence[Described] | None) -> Iterator[str]:
    """Yield each change of parameters that breaks a valid call."""
    if before is None or now is None:
        return
    by_name = {entry["name"]: entry for entry in now}
    places = [entry["name"] for entry in now if entry["kind"] in BY_POSITION]
    for place, name in enumerate(entry["name"] for entry in before if entry["kind"] in BY_POSITION):
        if places[place : place + 1] != [name]:
            yield f"argument {place + 1} was '{name}'"
    for entry in before:
        same = by_name.pop(entry["name"], None)
        if entry["kind"] in BY_NAME and (same is None or same["kind"] not in BY_NAME):
            yield f"'{entry['name']}' cannot be given by name"
        elif entry["kind"] in MANY and (same is None or same["kind"] != entry["kind"]):
            yield f"'{entry['name']}' took any number"
        elif "default" in entry and entry["default"] != (same or {}).get("default"):
            yield f"'{entry['name']}' was {entry['default']} by default"
    yield from (
        f"'{name}' is new and has to be given"
        for name, entry in by_name.items()
        if "default" not in entry and entry["kind"] not in MANY
    )


def parameter(name: str, kind: str = "POSITIONAL_OR_KEYWORD", **default: object) -> Described:
    return {"name": name, "kind": kind, **default}


def function(*parameters: Described) -> Described:
    return {"kind": "function", "parameters": parameters}


def setting(least: float | None, most: float | None) -> Described:
    return {"kind": "setting", "default": "1", "least": least, "most": most}


@pytest.mark.parametrize(
    ("now", "fault"),
    [
        ({}, "add is gone"),
        ({"add": {"kind": "value"}}, "add was a function and is a value"),
        ({"add": function(parameter("b", default="1"), parameter("a"))}, "add: argument 1 was 'a'"),
        ({"add": function(parameter("a"), parameter("b", default="2"))}, "add: 'b' was 1 by default"),
        ({"add": function(parameter("a"))}, "add: 'b' cannot be given by name"),
        (
            {"add": function(parameter("a"), parameter("b", default="1"), parameter("c"))},
            "add: 'c' is new and has to be given",
        ),
    ],
)
def test_a_break_is_named(now: Mapping[str, Described], fault: str) -> None:
    """A comparison that cannot fail proves nothing."""
    assert fault in breaks({"add": function(parameter("a"), parameter("b", default="1"))}, now)


def test_an_addition_is_not_a_breaking_change() -> None:
    before = {"add": function(parameter("a"))}
    now = {"add": function(parameter("a"), parameter("b", "KEYWORD_ONLY", default="1")), "remove": function()}

    assert list(breaks(before, now)) == []


def test_a_narrower_range_of_a_setting_is_a_breaking_change() -> None:
    before = {"lease": setting(1, 10)}

    assert list(breaks(before, {"lease": setting(0, None)})) == []
    for narrower in (setting(2, 10), setting(1, 9)):
        assert len(list(breaks(before, {"lease": narrower}))) == 1
