"""Rules of an audit: what is judged, how bad it is, and what is said once for all that have it."""

from __future__ import annotations

import pytest

from reliamq.parts.rules import Audit, Rule
from reliamq.spi import Durability, Severity

LAST_COPY = Rule("replicas", 2, "The only copy is lost with its broker.", "Add replicas to {name}.")
FEW = Rule("replicas", 3, "One broker away stops publishing.", "Add replicas to {name}.", Severity.RISKS)
CLEAN = Rule("unclean", "false", "A replica that lags may become the leader.", "{cli} unclean=false")


def audited(*rules: Rule, durability: Durability = Durability.REPLICATED, **things: dict[str, object]) -> Audit:
    audit = Audit(durability, cli="kafka-configs.sh")
    audit.check(rules, things, kind="broker", untold="Ask who runs it.")
    return audit


def test_safe_values_are_no_findings() -> None:
    assert audited(LAST_COPY, FEW, CLEAN, a={"replicas": "3", "unclean": "False"}).findings == []


def test_things_with_the_same_fault_get_one_finding() -> None:
    (finding,) = audited(CLEAN, a={"unclean": True}, b={"unclean": "true"}, c={"unclean": "false"}).findings

    assert finding.subject == "brokers a, b"
    assert (finding.found, finding.required, finding.fix) == ("true", "false", "kafka-configs.sh unclean=false")


def test_of_two_rules_for_one_setting_the_worst_that_is_broken_counts() -> None:
    found = audited(LAST_COPY, FEW, a={"replicas": 1}, b={"replicas": 2}).findings

    assert [(one.subject, one.severity) for one in found] == [
        ("broker a", Severity.LOSES),
        ("broker b", Severity.RISKS),
    ]


def test_a_fault_is_milder_where_less_is_asked_than_the_value_is_needed_for() -> None:
    (finding,) = audited(CLEAN, durability=Durability.DEVELOPMENT, a={"unclean": "true"}).findings

    assert finding.severity is Severity.RISKS


@pytest.mark.parametrize("values", [{}, {"unclean": None}])
def test_what_was_not_told_is_never_a_pass(values: dict[str, object]) -> None:
    (finding,) = audited(CLEAN, a=values).findings

    assert (finding.severity, finding.found, finding.fix) == (
        Severity.UNSEEN,
        "not reported: unclean",
        "Ask who runs it.",
    )


def test_what_belongs_to_a_topic_is_named_behind_the_value() -> None:
    audit = Audit(Durability.REPLICATED)
    audit.check([LAST_COPY], {str(number): {"replicas": 1} for number in range(9)}, kind="partition", of="topic t")

    (finding,) = audit.findings
    assert (finding.subject, finding.found) == ("topic t", "1 (partitions 0, 1, 2, 3 and 5 more)")
    assert finding.fix == "Add replicas to 0. Do the same for the others."
