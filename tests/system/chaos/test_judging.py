"""The checker must notice each kind of violation, and excuse only what a reported loss explains."""

from collections import defaultdict

import pytest

from reliamq.cli.proving.checker import Entry
from tests.system.chaos.faults.definition import BROKER, DATABASE, AllowedLoss
from tests.system.chaos.history import SEQUENCES, History
from tests.system.chaos.losses import Losses
from tests.system.chaos.reconciliation import Report, differences, without_effect
from tests.system.chaos.result import Result
from tests.system.chaos.runner import failure_report
from tests.system.chaos.workload.streams import STREAMS

TRANSACTION = STREAMS[0]


def entry(second, key="account-0"):
    return Entry(str(second * 1000), key, second * 1000, at=second)


def history(produced=(), effects=(), vanished=(), rolled_back=()):
    return History(defaultdict(list, produced), defaultdict(list, effects), list(vanished), set(rolled_back))


def after(*allowed):
    losses = Losses()
    losses.allow(list(allowed))
    return losses


def test_duplicates_and_reordering_are_counted():
    facts = history({"transaction": [entry(1), entry(2)]}, {"transaction": [entry(2), entry(1), entry(1)]})

    assert facts.repeated(TRANSACTION) == 1
    assert facts.out_of_order(TRANSACTION) == 1


@pytest.mark.parametrize(
    ("stream", "second", "server", "reported", "is_excused"),
    [
        ("direct", 15, BROKER, True, True),
        ("direct", 15, BROKER, False, False),
        ("direct", 5, BROKER, True, False),
        ("direct", 25, BROKER, True, False),
        ("direct", 5, DATABASE, True, True),
        ("direct", 25, DATABASE, True, False),
        ("transaction", 15, BROKER, True, False),
        ("transaction", 15, DATABASE, True, False),
        ("delayed-outbox", 15, BROKER, True, False),
    ],
)
def test_only_a_reported_loss_excuses_a_direct_message_from_its_time_range(
    stream, second, server, reported, is_excused
):
    losses = after(AllowedLoss(server, since=10, until=20))

    missing = losses.unexplained(history({stream: [entry(second)]}), cutoff=100, reported=reported)

    assert missing == ([] if is_excused else [(stream, entry(second))])


def test_a_message_that_survives_in_a_shared_database_must_be_handled_again():
    losses = after(AllowedLoss(DATABASE, since=10, until=20, is_shared=True))

    missing = losses.unexplained(history({"direct": [entry(5), entry(15)]}), cutoff=100, reported=True)

    assert missing == [("direct", entry(5))]


def test_a_committed_order_that_vanishes_is_lost_unless_the_database_went_back():
    facts = history(vanished=[entry(15)])

    assert after(AllowedLoss(BROKER, 10, 20)).unexplained(facts, 100, reported=True)
    assert not after(AllowedLoss(DATABASE, 10, 20)).unexplained(facts, 100, reported=True)


def test_the_effect_of_a_rolled_back_order_is_never_excused():
    facts = history(effects={"transaction": [entry(15), entry(16)]}, rolled_back=[15_000])

    assert after().phantoms(facts) == [entry(15), entry(16)]
    assert after(AllowedLoss(DATABASE, 10, 20)).phantoms(facts) == [entry(15)]


def test_reconciliation_must_list_exactly_the_messages_without_an_effect():
    expected = {("accounting", "a"): ("transaction", 1000), ("accounting", "b"): ("transaction", 2000)}
    lost = without_effect(expected, history(effects={"transaction": [entry(1)], "batch": [entry(2)]}))

    (false_alarm, overlooked) = differences(Report(0, frozenset({("accounting", "a")})), lost)

    assert "not lost, such as accounting/a" in false_alarm
    assert "overlooks 1 lost messages, such as accounting/b" in overlooked
    assert not differences(Report(0, frozenset({("accounting", "b")})), lost)


def test_the_longest_wait_ends_with_the_first_effect_and_leaves_out_delayed_messages():
    sent = [Entry("1", "a", 1, at=1), Entry("2", "a", 2, at=10), Entry("3", "a", 3, at=11)]
    handled = [Entry("1", "a", 1, at=9), Entry("2", "a", 2, at=14), Entry("2", "a", 2, at=50)]
    late = [Entry("2", "a", 2, at=90)]
    produced = defaultdict(list, {"lease": sent, "delayed-outbox": sent})
    facts = history(produced=produced, effects=defaultdict(list, {"lease": handled, "delayed-outbox": late}))

    assert facts.longest_wait(0) == 8
    assert facts.longest_wait(10) == 4


def test_one_stalled_key_determines_the_pause():
    effects = defaultdict(list)
    for stream, key in SEQUENCES:
        is_stalled = (stream.name, key) == ("batch", "account-3")
        effects[stream.name] += [entry(second, key) for second in range(60) if not (is_stalled and 10 < second < 50)]
    facts = history(effects=effects)

    assert facts.longest_pause(0, 59) == 40
    assert facts.seconds_to_resume(20) == 30
    assert len(facts.idle_since(59)) == len(SEQUENCES)


def test_a_failure_report_has_the_seed_the_timeline_and_a_command(tmp_path):
    (tmp_path / "timeline.txt").write_text("0.1 s  FAULT")
    result = Result("broker-wipe", seed=7, failures=["3 messages have no effect"])

    report = failure_report("nats", result, ["pause-relay", "broker-wipe"], tmp_path)

    assert "0.1 s  FAULT" in report
    assert 'make chaos BROKERS=nats SEED=7 FAULTS="broker-wipe"' in report
    assert 'FAULTS="pause-relay broker-wipe"' in report
