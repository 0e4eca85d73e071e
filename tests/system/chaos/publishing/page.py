"""Fills the templates of the manual's page and of the suite's README with the published results."""

import re
import textwrap
from collections import Counter, defaultdict
from pathlib import Path
from string import Template

from tests import ROOT
from tests.system.chaos.chain.faults import CHAIN_BROKERS, CHAIN_FAULTS
from tests.system.chaos.clusters import BROKERS, broker_class
from tests.system.chaos.deployment import LEASE_SECONDS
from tests.system.chaos.experiment import LONGEST_HOLD_SECONDS, STALL_SECONDS
from tests.system.chaos.faults import CATALOG
from tests.system.chaos.faults.definition import LONGER_THAN_LEASES
from tests.system.chaos.judge import RELAY_LINES_PER_MINUTE, WORKER_LINES_PER_MINUTE
from tests.system.chaos.publishing import records
from tests.system.chaos.result import TARGET_SECONDS
from tests.system.chaos.slowness.faults import SLOW_BROKERS, SLOW_FAULTS
from tests.system.release import results as release
from tests.system.release.steps import REQUIRED_RATE

TEMPLATES = {
    ROOT / "docs/about/fault-injection.md": Path(__file__).with_name("template.md"),
    ROOT / "tests/system/chaos/README.md": Path(__file__).with_name("readme_template.md"),
}


def render(template):
    results = {broker: records.load(broker, CATALOG) for broker in BROKERS}
    chain = {broker: records.load(broker, CHAIN_FAULTS) for broker in CHAIN_BROKERS}
    slow = {broker: records.load(broker, SLOW_FAULTS) for broker in SLOW_BROKERS}
    takeovers = [name for name in CATALOG if any(_pause(results[broker].get(name)) for broker in BROKERS)]
    cells = [result for column in results.values() for result in column.values()]
    slow_cells = [result for column in slow.values() for result in column.values()]

    return Template(template.read_text()).substitute(
        release_check=release.report(release.read(records.RELEASE_CHECK)),
        rate=REQUIRED_RATE,
        totals=_totals(cells),
        reordered=sum(cell.out_of_order for cell in cells if cell.replayed),
        resent_cells=sum(cell.replayed for cell in cells),
        takeovers=sum(cell.pause_seconds is not None for cell in cells),
        slow_takeovers=sum((cell.pause_seconds or 0) > TARGET_SECONDS for cell in cells),
        no_takeovers=sum(cell.paused_until_healed and cell.pause_seconds > TARGET_SECONDS for cell in cells),
        recovery=_matrix(results, CATALOG, _recovery),
        takeover=_matrix(results, takeovers, lambda result: _pause(result) or "–"),
        brokers="\n\n".join(_describe(broker, results[broker]) for broker in BROKERS),
        chain_totals=_chain_totals([result for column in chain.values() for result in column.values()]),
        chain_recovery=_chain_matrix(chain),
        slow_servers=_slow_table(slow),
        slow_commits=_wrap(f"Commits: {_commits(slow_cells, None)}."),
        target=TARGET_SECONDS,
        lease=LEASE_SECONDS,
        hold=LONGER_THAN_LEASES,
        longest_hold=LONGEST_HOLD_SECONDS,
        stall=STALL_SECONDS,
        worker_flood=WORKER_LINES_PER_MINUTE,
        relay_flood=RELAY_LINES_PER_MINUTE,
    )


def _totals(results):
    def total(attribute):
        return f"{sum(getattr(result, attribute) for result in results):,}"

    def out_of_order(*, replayed):
        return sum(result.out_of_order for result in results if result.replayed == replayed)

    applicable = sum(name not in broker_class(broker).not_applicable for broker in BROKERS for name in CATALOG)
    unready = [result.unready_seconds for result in results if result.unready_seconds is not None]
    rows = {
        "Cells run": f"{len(results)} of {applicable}",
        "Commits": _commits(results, "`e1d3a709`"),
        "Cells failed": sum(bool(result.failures) for result in results),
        "Effects expected": total("produced"),
        "Lost silently, or not recovered": total("lost"),
        "Transactional effects duplicated": total("duplicated"),
        "Out of order, without a resend": out_of_order(replayed=False),
        "Out of order, after a resend": out_of_order(replayed=True),
        "Lost by a server and reported: direct publishes and orders": total("reported_lost"),
        "Effects of the lease handler repeated": total("repeated"),
        "Reconciliations run": total("reconciliations"),
        "False alarms of reconciliation": total("false_alarms"),
        "Missing effects that reconciliation listed before a resend": total("reconciled_missing"),
        "Cells where `/readyz` was wrong": sum(not result.readiness_true for result in results),
        "Slowest `/readyz` to fail": f"{max(unready, default=0):.0f} s",
        "Cells where no warning named the cause": sum(result.cause_logged is False for result in results),
        "Most log lines of one process in a minute": max(result.log_lines_per_minute for result in results),
        f"Cells that missed the {TARGET_SECONDS} s target": sum(not result.meets_target for result in results),
    }
    return _table(["", "All cells"], rows.items())


def _commits(results, published_in):
    """Of a result without a commit, the history shows only when it was published."""
    unrecorded = f"not recorded; before {published_in}, which precedes release 0.3"
    counts = Counter(f"`{result.commit}`" if result.commit else unrecorded for result in results)
    return ", ".join(f"{commit} ({count} cell{'s' * (count > 1)})" for commit, count in counts.items())


def _chain_totals(results):
    attributes = {
        "Orders": "orders",
        "Deliveries that the faults lost": "lost_by_fault",
        "Steps of billing that ran again after the bank had acted on them": "repeated_steps",
        "Effects missing at the end": "lost",
        "Effects duplicated": "duplicated",
        "Cards charged twice": "double_charges",
        "Reconciliations run": "checks",
        "Reconciliations that overlooked a loss": "false_all_clears",
        "Commands that an operator had to run for unknown messages": "operator_commands",
        "Alarms without a loss": "false_alarms",
    }
    rows = {
        "Cells run": f"{len(results)} of {len(CHAIN_BROKERS) * len(CHAIN_FAULTS)}",
        "Commits": _commits(results, "`a4df8024`"),
        "Cells failed": sum(bool(result.failures) for result in results),
        **{title: f"{sum(getattr(result, name) for result in results):,}" for title, name in attributes.items()},
    }
    return _table(["", "All cells of the chain"], rows.items())


def _chain_matrix(results):
    def describe(result):
        if result is None:
            return "not run"
        if result.failures:
            return "**FAILED**"
        return f"{result.recovery_seconds} s ({result.lost_by_fault})" + (" **U**" if result.operator_commands else "")

    header = ["Fault", "Name", *(broker_class(broker).title for broker in CHAIN_BROKERS)]
    rows = [
        [fault.title, f"`{name}`", *(describe(results[broker].get(name)) for broker in CHAIN_BROKERS)]
        for name, fault in CHAIN_FAULTS.items()
    ]
    return _table(header, rows)


def _slow_table(results):
    def describe(result):
        if result is None:
            return "not run"
        if result.failures:
            return f"**FAILED**: {result.failures[0]}"
        return f"{result.effects / result.offered:.0%}, {result.resume_seconds:.0f} s, {result.normal_seconds:.0f} s"

    header = ["Fault", *SLOW_BROKERS.values()]
    rows = [
        [fault.title, *(describe(results[broker].get(name)) for broker in SLOW_BROKERS)]
        for name, fault in SLOW_FAULTS.items()
    ]
    return _table(header, rows)


def _matrix(results, names, cell):
    def describe(broker, name):
        if name in broker_class(broker).not_applicable:
            return "n/a"
        return cell(results[broker][name]) if name in results[broker] else "not run"

    header = ["Fault", *(broker_class(broker).title for broker in BROKERS)]
    return _table(header, [[CATALOG[name].title, *(describe(broker, name) for broker in BROKERS)] for name in names])


def _recovery(result):
    if result.failures:
        return "**FAILED**"
    return _seconds(result.resume_seconds) + (" R" if result.replayed else "")


def _pause(result):
    if result is None or result.pause_seconds is None:
        return None
    if result.paused_until_healed and result.pause_seconds > TARGET_SECONDS:
        return f"**> {result.pause_seconds:.0f}**"
    return _seconds(result.pause_seconds)


def _seconds(seconds):
    return f"**{seconds:.0f}**" if seconds > TARGET_SECONDS else f"{seconds:.0f}"


def _describe(broker, results):
    cluster = broker_class(broker)
    minutes = sum(result.seconds for result in results.values()) / 60
    paragraph = f"**{cluster.title}** (`{broker}`, {minutes:.0f} min for the cells that ran). {cluster.description}"

    notes = _reasons("Not applicable", cluster.not_applicable) + _reasons("May lose messages", cluster.may_lose)
    notes += [f"Failed: `{result.fault}`. {_first_failure(result)}" for result in results.values() if result.failures]
    notes += [
        f"`{result.fault}`, seed {result.seed}: {result.details}." for result in results.values() if result.details
    ]
    return "\n".join([_wrap(paragraph), "", *(_wrap(f"- {note}", "  ") for note in notes)]).rstrip()


def _first_failure(result):
    reason = re.split(r"[:,]", result.failures[0])[0]
    return f"{reason.capitalize()}."


def _reasons(label, by_fault):
    by_reason = defaultdict(list)
    for name, reason in by_fault.items():
        by_reason[reason].append(f"`{name}`")
    return [f"{label}: {', '.join(names)}. {reason}" for reason, names in by_reason.items()]


def _wrap(text, indent=""):
    return textwrap.fill(text, 100, subsequent_indent=indent, break_on_hyphens=False, break_long_words=False)


def _table(header, rows):
    lines = [header, ["---"] * len(header), *rows]
    return "\n".join(f"| {' | '.join(map(str, line))} |" for line in lines)
