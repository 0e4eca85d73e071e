"""Audit rules: which values are findings, their severity, and how equal findings are merged."""

from __future__ import annotations

from dataclasses import replace

import pytest

from reliamq.parts.rules import Audit, Rule
from reliamq.spi import Durability, Severity

LAST_COPY = Rule("replicas", 2, "The only copy is lost with its broker.", "Add replicas to {name}.")
FEW = Rule("replicas", 3, "One unavailable broker stops publishing.", "Add replicas to {name}.", Severity.RISKS)
CLEAN = Rule("unclean", "false", "A replica that lags may become the leader.", "{cli} unclean=false")


def audited(*rules: Rule, durability: Durability = Durability.REPLICATED, **resources: dict[str, object]) -> Audit:
    audit = Audit(durability, cli="kafka-configs.sh")
    audit.check(rules, resources, kind="broker", untold="Ask the administrator.")
    return audit


def test_safe_values_are_no_findings() -> None:
    assert audited(LAST_COPY, FEW, CLEAN, a={"replicas": "3", "unclean": "False"}).findings == []


def test_resources_with_the_same_problem_get_one_finding() -> None:
    (finding,) = audited(CLEAN, a={"unclean": True}, b={"unclean": "true"}, c={"unclean": "false"}).findings

    assert finding.subject == "brokers a, b"
    assert (finding.found, finding.required, finding.fix) == ("true", "false", "kafka-configs.sh unclean=false")


def test_only_the_most_severe_violated_rule_of_a_setting_is_reported() -> None:
    found = audited(LAST_COPY, FEW, a={"replicas": 1}, b={"replicas": 2}).findings

    assert [(finding.subject, finding.severity) for finding in found] == [
        ("broker a", Severity.LOSES),
        ("broker b", Severity.RISKS),
    ]


def test_a_finding_is_less_severe_if_the_requested_durability_does_not_need_the_value() -> None:
    (finding,) = audited(CLEAN, durability=Durability.DEVELOPMENT, a={"unclean": "true"}).findings

    assert finding.severity is Severity.RISKS


@pytest.mark.parametrize("values", [{}, {"unclean": None}])
def test_an_unreported_value_never_passes(values: dict[str, object]) -> None:
    (finding,) = audited(CLEAN, a=values).findings

    assert (finding.severity, finding.found, finding.fix) == (
        Severity.UNSEEN,
        "not reported: unclean",
        "Ask the administrator.",
    )


def test_the_partitions_of_a_topic_are_listed_after_the_value() -> None:
    audit = Audit(Durability.REPLICATED)
    audit.check([LAST_COPY], {str(number): {"replicas": 1} for number in range(9)}, kind="partition", of="topic t")

    (finding,) = audit.findings
    assert (finding.subject, finding.found) == ("topic t", "1 (partitions 0, 1, 2, 3 and 5 more)")
    assert finding.fix == "Add replicas to 0. Do the same for the others."


def test_a_summary_is_a_sentence_without_the_reason_and_the_fix() -> None:
    unsafe, unreadable = audited(CLEAN, FEW, a={"unclean": True}).findings

    assert unsafe.summary == "broker a: unclean is true, but should be false."
    assert unreadable.summary == "brokers: the audit could not read replicas."
    assert str(unsafe) == f"{unsafe.summary} {unsafe.why} {unsafe.fix}"


def test_the_wording_of_a_rule_changes_only_the_summary() -> None:
    audit = Audit(Durability.REPLICATED)
    for rule in (FEW, replace(FEW, problem="it has {found} replicas, but should have {required}")):
        audit.check([rule], {"0": {"replicas": 2}, "1": {"replicas": 3}}, kind="partition", of="topic t")

    default, worded = audit.findings
    assert worded.summary == "topic t: it has 2 replicas, but should have at least 3 (partition 0)."
    assert worded == default


@pytest.mark.parametrize(("found", "cause"), [("not reported", ""), ("access denied", " (access denied)")])
def test_an_unreadable_setting_is_described_with_its_cause(found: str, cause: str) -> None:
    audit = Audit(Durability.REPLICATED)
    audit.unseen("server a", "fsync", found, "Ask the administrator.")

    (finding,) = audit.findings
    assert finding.summary == f"server a: fsync could not be checked{cause}."
