"""Compares the results of reliamq's reconciliation with the effects in the application's own tables and files."""

import json
import time
from collections import Counter
from dataclasses import dataclass
from datetime import datetime

from tests.support.load import RATE
from tests.system.chaos.faults.definition import DATABASE
from tests.system.chaos.history import POLL_SECONDS, read_history, read_lines

WAIT_SECONDS = 300 if RATE else 90
"""For the next surviving message to be handled, or for a reconciliation to finish."""

STREAMS_BY_GROUP = {
    "orders": {
        "accounting": "transaction",
        "reporting": "batch",
        "billing": "asyncpg",
        "shipping": "psycopg-sync",
        "mail": "lease",
    },
    "invoices": {"archive": "psycopg-batch"},
    "prepaid": {"fulfillment": "prepaid"},
}
LEASE_GROUP = "mail"
SCHEDULE_GROUP = "schedule.tick"


@dataclass(frozen=True)
class Report:
    """One run of `app.reconcile`.

    Attributes:
        missing: The group and the id of each message that it listed as missing.
        is_complete: False if it counted more missing messages than it listed.
    """

    started_at: float
    missing: frozenset[tuple[str, str]]
    handled: int = 0
    unknown: int = 0
    is_complete: bool = True


def read_reports(deployment, since):
    records = read_lines(deployment.records / "reconciliations")
    reports = [Report(**record | {"missing": frozenset(map(tuple, record["missing"]))}) for record in records]
    return [report for report in reports if report.started_at >= since]


def read_expected_effects(deployment):
    """Return the stream and the number of the effect that each sent message must have, by group and message id."""
    with deployment.database.connect() as connection:
        rows = connection.execute("SELECT topic, message_id, body FROM reliamq_outbox_sent").fetchall()

    return {
        (group, message_id): effect
        for topic, message_id, body in rows
        for group, effect in _effects_of(topic, json.loads(body)).items()
    }


def _effects_of(topic, body):
    if topic in STREAMS_BY_GROUP:
        return {group: (stream, body["number"]) for group, stream in STREAMS_BY_GROUP[topic].items()}
    if topic == "reminders":
        return {"reminding": (body["stream"], body["number"])}
    return {SCHEDULE_GROUP: ("schedule", int(datetime.fromisoformat(body["due_at"]).timestamp()))}


def without_effect(expected, history):
    """Return the group and the id of each expected effect that has not happened."""
    done = {(stream, effect.number) for stream, effects in history.effects.items() for effect in effects}
    return {message for message, effect in expected.items() if effect not in done}


def differences(report, lost):
    """Return a failure for each way in which a report differs from the messages that are really lost."""
    failures = []
    if wrong := report.missing - lost:
        failures.append(f"reconciliation reports {len(wrong)} messages that were not lost, such as {_examples(wrong)}")

    overlooked = lost - report.missing
    if not report.is_complete:  # only the groups whose list was not cut off can be compared
        listed = Counter(group for group, _ in report.missing)
        longest = max(listed.values(), default=0)
        overlooked = {(group, message_id) for group, message_id in overlooked if listed[group] < longest}
    if overlooked:
        failures.append(f"reconciliation overlooks {len(overlooked)} lost messages, such as {_examples(overlooked)}")
    return failures


def _examples(messages):
    return ", ".join(f"{group}/{message_id}" for group, message_id in sorted(messages)[:4])


class ReconciliationJudge:
    """Judges the reconciliations that started during one cell."""

    def __init__(self, laboratory, scene, result, began_at):
        self._deployment = laboratory.deployment
        self._note = laboratory.timeline.add
        self._scene = scene
        self._result = result
        self._began_at = began_at

    def check_before_repair(self):
        """Wait until reconciliation lists exactly the sent messages that have no effect."""
        started_at = time.monotonic()
        expected = read_expected_effects(self._deployment)

        # The lease handler's effect is a file. It survives when the database loses the record of it.
        if any(loss.server == DATABASE for loss in self._scene.losses):
            expected = {message: effect for message, effect in expected.items() if message[0] != LEASE_GROUP}

        failures = ["reconciliation did not finish after the data loss"]
        fewest_lost = len(expected)
        progressed_at = started_at
        while failures and time.monotonic() < progressed_at + WAIT_SECONDS:
            time.sleep(POLL_SECONDS)
            lost = without_effect(expected, read_history(self._deployment))
            if len(lost) < fewest_lost:  # a message in the backlog has no effect yet, but is not lost
                fewest_lost = len(lost)
                progressed_at = time.monotonic()

            reports = read_reports(self._deployment, started_at)
            if reports:
                listed = frozenset(message for message in reports[-1].missing if message in expected)
                failures = differences(Report(started_at, listed, is_complete=reports[-1].is_complete), lost)
                self._result.reconciled_missing = len(listed)

        self._note(f"reconciliation lists {self._result.reconciled_missing} missing effects")
        self._result.failures += failures

    def check_after_recovery(self):
        """Require a clean result now, and throughout the cell unless a server was allowed to lose data."""
        last = self._wait_for_clean_report()
        reports = read_reports(self._deployment, self._began_at)
        self._result.reconciliations = len(reports)

        if last is None or not last.handled:
            self._result.failures.append("reconciliation verified nothing after the recovery")
        elif not self._result.lost:
            judged = [last] if self._scene.losses else reports
            alarms = frozenset().union(*(report.missing for report in judged))
            self._result.false_alarms = len(alarms)
            self._result.failures += differences(Report(self._began_at, alarms), lost=frozenset())

    def _wait_for_clean_report(self):
        started_at = time.monotonic()
        while True:
            reports = read_reports(self._deployment, started_at)
            is_final = reports and (self._result.lost or (reports[-1].handled and not reports[-1].missing))
            if is_final or time.monotonic() > started_at + WAIT_SECONDS:
                return reports[-1] if reports else None
            time.sleep(0.5)
