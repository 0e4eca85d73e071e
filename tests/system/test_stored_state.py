"""Only its store knows the row prefixes and sentinel values of a table, or of the broker's metadata."""

import re
from functools import cache

from tests import ROOT

SOURCE = ROOT / "src"

LOCKS = "reliamq/stores/lock_table/"
PROGRESS = "reliamq/stores/progress_table/"
GROUPS = "reliamq/stores/group_table/"
REGISTRY = "reliamq/deployment/registry/entries.py"

PREFIXES = {
    "reliamq-pause/": LOCKS,
    "reliamq-rate/": LOCKS,
    "reliamq-checkpoint/": LOCKS,
    "reliamq-reconciliation": LOCKS,
    "reliamq-outbox-": LOCKS,
    "reconciliation/": PROGRESS,
    "notice/": PROGRESS,
    "repeats/": PROGRESS,
    "deployment/": PROGRESS,
    "(retired)": GROUPS,
    "(former window)": GROUPS,
    "presence/": REGISTRY,
    "route/": REGISTRY,
    "leader/": REGISTRY,
    "groups/": "reliamq/group_catalog/tags.py",
    "rename/": "reliamq/group_catalog/journal.py",
    "retired/": "reliamq/group_catalog/retirements.py",
}
EXPRESSIONS = {
    r"WHOLE_GROUP": GROUPS,
    r"Evidence\.ELSEWHERE": GROUPS,
    r"placed\(lock\b": LOCKS,
    r"tables(\([\w.]*\))?\.progress\b": PROGRESS,
    r"tables(\([\w.]*\))?\.group\b": GROUPS,
}
"""Sentinels that have no distinctive text, and the tables themselves."""
SHARED_BY_STORES = "reliamq/stores/history_access.py"
EXPORTED_CONSTANTS = {"RECONCILIATION_LOCK", "REFRESH_SECONDS"}
"""An opaque name and a duration."""


@cache
def modules() -> dict[str, str]:
    return {path.relative_to(SOURCE).as_posix(): path.read_text(encoding="utf-8") for path in SOURCE.rglob("*.py")}


def check_only_in(store: str, found: list[str]) -> None:
    assert found, "the store no longer has it, so update this test"
    assert [name for name in found if not name.startswith((store, SHARED_BY_STORES))] == []


def test_each_prefix_occurs_only_in_its_store() -> None:
    for prefix, store in PREFIXES.items():
        in_string = re.compile(r"[\"'`}]" + re.escape(prefix))
        check_only_in(store, [name for name, text in modules().items() if prefix in text and in_string.search(text)])


def test_each_table_and_sentinel_is_used_only_by_its_store() -> None:
    for pattern, store in EXPRESSIONS.items():
        check_only_in(store, [name for name, text in modules().items() if re.search(pattern, text)])


def test_no_prefix_or_sentinel_is_imported_as_a_constant() -> None:
    for store in set(PREFIXES.values()):
        package = store.removesuffix(".py").rstrip("/").replace("/", r"\.")
        imports = re.compile(rf"from {package}[\w.]* import (\([^)]*\)|.*)")

        for name, text in modules().items():
            if not name.startswith(store):
                constants = re.findall(r"\b[A-Z_]{2,}\b", " ".join(imports.findall(text)))
                assert set(constants) <= EXPORTED_CONSTANTS, name
