"""Operators store the names of findings in `accepted_findings`, so a released name must never change."""

from __future__ import annotations

import importlib
import json
import pkgutil
from collections import Counter
from dataclasses import asdict, replace
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace as Stub
from typing import Any
from unittest.mock import Mock

import pytest

from reliamq.deployment.declarations import handled_types, keys, schedule_owners
from reliamq.deployment.environment.servers import describe_marks
from reliamq.deployment.relays.comparison import Comparison
from reliamq.deployment.state.checks import former_brokers, moved_topics, other_tables, removed_handlers, sharing
from reliamq.operations.audit import audit_all
from reliamq.parts._acceptance import apply_acceptance
from reliamq.parts._finding_codes import Code, Tag, tag_of, with_code
from reliamq.parts.rules import Rule
from reliamq.runtime.waits import Reason
from reliamq.spi import Finding, GroupSpec, Severity
from tests.core.history.reconciling import run_command
from tests.support.services import Service

pytestmark = pytest.mark.anyio

RULE_SETTINGS = Path(__file__).with_name("rule_settings.json")
RULE_PACKAGES = (
    "reliamq.durability.audit",
    "reliamq.logkit",
    "reliamq.operations.production",
    "reliamq_embedded",
    "reliamq_kafka.audit",
    "reliamq_nats",
    "reliamq_postgresql",
    "reliamq_rabbitmq.audit",
    "reliamq_redis.audit",
)
PLAIN = Finding(Severity.RISKS, "topic orders", "replicas", "1", "3", "One disk can fail.", "Add servers.")


def tags_by_name(findings: Any) -> dict[str, Tag]:
    return {finding.name: tag_of(finding) for finding in apply_acceptance(findings, ())}


async def status_of(service: Service) -> dict[str, Tag]:
    return tags_by_name((await service.app.status()).findings)


async def test_names_of_what_a_deployment_has_left_behind(tmp_path: Path) -> None:
    old = Service(tmp_path, handles=["billing", "mail"], sagas=["checkout"])
    await old.work()
    await old.publish([1])
    async with old.app:
        await old.add([2], delay=timedelta(hours=1))

    assert await status_of(Service(tmp_path, handles=["billing"])) == {
        "risks:former-group-mail-of-topic-orders:unfinished-work": Tag(Code.FORMER_NAME, "orders", "mail"),
        "risks:former-saga-checkout:unfinished-work": Tag(Code.FORMER_NAME, None, "saga.checkout"),
    }

    renamed = Service(tmp_path, topic="purchases", handles=["billing"])
    await renamed.start()
    assert (await status_of(renamed))["risks:former-topic-orders:unfinished-work"] == Tag(Code.FORMER_NAME, "orders")


async def test_names_after_a_rolled_back_rename(tmp_path: Path) -> None:
    publishing = Service(tmp_path, "publisher", topic_options={"groups": ["old"]})
    await publishing.start()
    await Service(tmp_path, handles=["old"]).start()
    await run_command(Service(tmp_path, handles=["new"]).app, "groups", "rename", "checked:app", "old", "new", "--yes")

    consumer = await status_of(Service(tmp_path, handles=["old"]))
    publisher = await status_of(publishing)

    assert consumer["risks:group-old-of-topic-orders:its-state"] == Tag(Reason.GROUP_SUSPENDED, "orders", "old")
    assert publisher["risks:group-old-of-topic-orders:its-name"] == Tag(Code.RETIRED_GROUP, "orders", "old")


async def test_names_of_an_ignored_start_and_of_the_recovery(tmp_path: Path) -> None:
    await Service(tmp_path, topic_options={"groups": ["analytics"]}).publish([1])
    analytics = Service(tmp_path, "analytics", topic_options={"groups": [GroupSpec("analytics", start="latest")]})
    await analytics.start()

    tags = tags_by_name(await audit_all(analytics.app))
    without_database = tags_by_name(await audit_all(Service(tmp_path, database=None).app))

    assert tags["note:group-analytics-of-topic-orders:start"] == Tag(Code.IGNORED_START, "orders", "analytics")
    assert tags["risks:recovery:outbox.keep"] == without_database["note:recovery:database"] == Tag(Code.RECOVERY)


async def test_names_of_failed_checks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    service = Service(tmp_path, handles=["billing"], environment="production")
    await service.start()
    monkeypatch.setattr("reliamq.monitoring.checks.asyncio", Stub(timeout=Mock(side_effect=TimeoutError)))

    checks = (
        "environment-marks earlier-deployments former-brokers former-names other-tables removed-handlers shared-groups "
        "moved-topics retired-groups start-positions partitions declarations-of-other-processes"
    )
    assert await status_of(service) == {f"unseen:{name}:the-check": Tag(Code.FAILED_CHECK) for name in checks.split()}


async def test_names_of_findings_that_need_several_servers_or_processes(monkeypatch: pytest.MonkeyPatch) -> None:
    url = "redis://old:6379"
    group = ("orders", "billing")
    other = Stub(service="other", database_id="2", schedules=[("runs", "first"), ("runs", "second")])
    broker = Stub(members=[Stub(url=url)], specs=[Stub(name="orders")])
    layout = Stub(app=Stub(get_handlers=lambda: [Stub(topic=Stub(name="orders"), group="billing", effects="lease")]))

    async def read_routes(backend: object) -> Stub:
        return Stub(route_of=lambda topic: Stub(phase=moved_topics.Phase.CLOSED, successor_url="redis://new"))

    monkeypatch.setattr(moved_topics, "read_routes", read_routes)
    monkeypatch.setattr(moved_topics, "describe_settings", lambda *args: "broker")
    monkeypatch.setattr(handled_types, "_versions_of", lambda *args: {frozenset("a"), frozenset("b")})

    findings = [
        *await moved_topics.find_moved_topics(Stub(brokers=[broker])),
        *describe_marks({"the database": None, "tenant acme": TimeoutError()}, "production"),
        *handled_types.find_mixed_groups([group], []),
        *schedule_owners.find_shared_schedules(Stub(name="cleanup", topic=Stub(name="runs")), [other]),
        keys.describe_different_keys("orders", ""),
        sharing._describe(layout, group, [other]),
        removed_handlers._describe(*group, "Refund"),
        former_brokers._describe(Stub(url=url, topics=["orders"])),
        other_tables._describe(Severity.LOSES, Stub(label="reliamq_*"), Counter(), "", ""),
        Comparison.describe(Stub(is_production=False), Stub(url=url, has_same_url=False)),
    ]

    assert tags_by_name(findings) == {
        "risks:topic-orders:its-broker": Tag(Reason.TOPIC_MOVED, "orders"),
        "risks:the-database:environment": Tag(Code.ENVIRONMENT_MARK),
        "unseen:tenant-acme:environment": Tag(Code.ENVIRONMENT_MARK),
        "risks:group-billing-of-topic-orders:the-set-of-handled-types": Tag(Reason.HANDLED_BY_PEERS, *group),
        "risks:schedule-cleanup:the-number-of-functions": Tag(Reason.SCHEDULE_SHARED, "runs"),
        "risks:topic-orders:the-key": Tag(Code.DIFFERENT_KEYS, "orders"),
        "risks:group-billing-of-topic-orders:the-number-of-databases": Tag(Code.SHARED_GROUP, *group),
        "risks:group-billing-of-topic-orders:the-handler-of-Refund": Tag(Code.REMOVED_HANDLER, *group),
        "risks:former-broker-old:6379:its-state": Tag(Code.FORMER_BROKER),
        "loses:tables-reliamq_:rows": Tag(Code.STRANDED_ROWS),
        "risks:the-outbox:its-database": Tag(Reason.UNRELATED_BROKER),
    }


def settings_of_rules(value: object) -> set[str]:
    if isinstance(value, Rule):
        return {value.setting}
    if isinstance(value, dict):
        return settings_of_rules(list(value.values()))
    return set().union(*map(settings_of_rules, value)) if isinstance(value, list | tuple) else set()


def settings_in(package_name: str) -> set[str]:
    """Return the settings of the rules that a package defines as constants."""
    package = importlib.import_module(package_name)
    names = [module.name for module in pkgutil.walk_packages(package.__path__, f"{package_name}.")]
    constants = [value for name in names for key, value in vars(importlib.import_module(name)).items() if key.isupper()]
    return settings_of_rules(constants)


@pytest.mark.parametrize("package", RULE_PACKAGES)
def test_audit_rules_keep_the_names_of_their_settings(package: str) -> None:
    assert settings_in(package) >= set(json.loads(RULE_SETTINGS.read_text())[package])


def test_a_code_changes_neither_equality_nor_json_and_survives_a_new_subject() -> None:
    coded = with_code(PLAIN, Reason.TOPIC_MOVED, "orders")
    plain = replace(PLAIN)

    assert (coded == plain, plain == coded, len({coded, plain}), asdict(coded)) == (True, True, 1, asdict(plain))
    assert coded != replace(PLAIN, found="2")
    assert tag_of(replace(coded, subject="broker 'eu', topic orders")) == Tag(Reason.TOPIC_MOVED, "orders")


@pytest.mark.parametrize(
    ("changes", "tag"),
    [
        ({"found": "missing"}, Tag(Code.UNDECLARED, "orders")),
        ({"found": "missing", "subject": "group billing of topic orders"}, Tag(Code.UNDECLARED)),
        ({"found": "missing", "promise": "C13"}, Tag(Code.OTHER)),
        ({"fix": "Run: reliamq repartition MODULE:APP orders --partitions 4"}, Tag(Code.TOO_FEW_PARTITIONS)),
        ({"fix": "reliamq adopt MODULE:APP orders"}, Tag(Code.FIXED_BY_COMMAND)),
        ({}, Tag(Code.OTHER)),
    ],
)
def test_the_findings_of_backends_get_their_codes_from_the_documented_forms(changes: dict, tag: Tag) -> None:
    assert tag_of(replace(PLAIN, **changes)) == tag
