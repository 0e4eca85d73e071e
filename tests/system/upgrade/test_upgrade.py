"""An upgrade and a rollback on real servers: no loss, no duplicate effect and no reordering."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping

import pytest
from sqlalchemy import select

from reliamq.database import open_sync_engine
from reliamq.settings import DEFAULT_TABLES
from reliamq.stores.history_tables import history_tables
from tests.system.upgrade.application import GROUPS
from tests.system.upgrade.conftest import CASES, Deployment, Process, brokers_of, case
from tests.system.upgrade.process import STOP_FILE
from tests.system.upgrade.released import FIRST_RELEASE, LATEST_RELEASE, RELEASES

pytestmark = pytest.mark.timeout(3600)
OVERTAKEN = ("late", "dead")
"""Accounts whose first order is overtaken, because of a non-blocking retry or a dead letter."""


@pytest.mark.parametrize(("release", "deployment"), CASES, indirect=["deployment"])
@pytest.mark.parametrize("direction", ["upgrade", pytest.param("rollback", marks=pytest.mark.soak)])
def test_each_version_drains_the_backlog_of_the_other_and_both_run_side_by_side(
    deployment: Deployment, release: str, direction: str
) -> None:
    alternate_versions(deployment, release, direction)


def alternate_versions(deployment: Deployment, release: str, direction: str) -> None:
    """The second takes over from the first, the first takes over again, and then the second joins it."""
    initial, other = (release, "today") if direction == "upgrade" else ("today", release)
    deployment.late_seconds = 4 if direction == "upgrade" else 31
    first = deployment.start(initial, "first", "leaves")
    first.wait_for_backlog()
    first.stop()
    stored = deployment.placed()
    second = deployment.start(other, "second", "leaves", first)
    second.wait_for_backlog()
    second.wait_until(lambda: not missing(deployment, stored))
    second.kill()
    stored = deployment.placed()
    third = deployment.start(initial, "third", "serves", second)
    third.wait_until(lambda: not missing(deployment, stored))
    last = deployment.start(other, "last", "serves")
    last.wait_for_first_effect()
    third.kill()
    finish(deployment, last)

    check(deployment, [second, third])
    attempts = {
        effect.account: effect.attempt
        for effect in deployment.effects()
        if (effect.group, effect.number) == ("books", 1)
    }
    assert attempts["soon"] > 1, "a failure in one version counts in the other"
    versions = {effect.process: effect.version for effect in deployment.effects()}
    assert versions == {first.pid: initial, second.pid: other, third.pid: initial, last.pid: other}
    assert recorded_groups(deployment) == set(GROUPS), "today's version adds its tables, and the other ignores them"


def recorded_groups(deployment: Deployment) -> set[str]:
    """Return the groups that have a handler in `reliamq_history_group`."""
    table = history_tables(DEFAULT_TABLES).group
    with open_sync_engine(deployment.database) as engine, engine.connect() as connection:
        return set(connection.scalars(select(table.c.group_name).where(table.c.message_type == "Order")))


@pytest.mark.soak
@pytest.mark.parametrize(("release", "deployment"), CASES, indirect=["deployment"])
def test_every_process_is_replaced_by_the_new_version_and_again_by_the_old_one(
    deployment: Deployment, release: str
) -> None:
    running: list[Process] = []
    for number in range(3):  # one after another: at once they cannot create the tables on MariaDB
        running.append(deployment.start(release, f"old-{number}", "serves"))
        running[-1].wait_for_first_effect()
    killed = []
    for version in ("today", release):
        for number in range(3):
            successor = deployment.start(version, f"{version}-{number}", "serves")
            successor.wait_for_first_effect()
            leaving = running.pop(0)
            if number == 1:
                leaving.kill()
                killed.append(leaving)
            else:
                leaving.stop()
            running.append(successor)
    finish(deployment, *running)

    check(deployment, killed)


@pytest.mark.parametrize(
    ("release", "deployment"),
    [
        case(
            release,
            broker,
            soak=(release, broker)
            not in {(FIRST_RELEASE, "redis"), (RELEASES[1], "nats"), (LATEST_RELEASE, "postgresql")},
        )
        for release in RELEASES
        for broker in brokers_of(release)
    ],
    indirect=["deployment"],
)
def test_a_backend_that_was_written_for_the_released_contracts_works_in_todays_application(
    deployment: Deployment, release: str
) -> None:
    """The released backends stand in for third-party backends."""
    first = deployment.start(f"{release} backends", "first", "leaves")
    first.wait_for_backlog()
    first.stop()
    last = deployment.start(f"{release} backends", "last", "serves", first)
    finish(deployment, last)

    check(deployment)


def finish(deployment: Deployment, *running: Process) -> None:
    """Let these processes finish all orders, and stop them."""
    (deployment.folder / STOP_FILE).touch()
    answers = [deployment.folder / f"{STOP_FILE} {process.pid}" for process in running]
    running[0].wait_until(lambda: all(path.exists() for path in answers))
    running[0].wait_until(lambda: not missing(deployment, deployment.placed()))
    for process in running:
        process.stop()


def missing(deployment: Deployment, placed: Mapping[str, int]) -> set[tuple[str, str, int]]:
    """Return the group, account and number of each order without an effect, given the order count of each account."""
    done = {(effect.group, effect.account, effect.number) for effect in deployment.effects()}
    orders = [(name, number + 1) for name, last in placed.items() for number in range(last)]
    return {(group, *order) for group in GROUPS for order in orders} - done


def check(deployment: Deployment, killed: Collection[Process] = ()) -> None:
    """Every order had its effect once in each group, in the order of its account.

    An effect outside the database may repeat, but only after a run whose success was not recorded.
    A process in `killed` may have failed to record an external effect or a direct publish.
    """
    placed = deployment.placed()
    assert not missing(deployment, placed)
    killed_pids = {process.pid for process in killed}
    seen = defaultdict[tuple[str, str], list[int]](list)
    unrecorded = set()
    for effect in deployment.effects():
        order = (effect.group, effect.account, effect.number)
        if order not in unrecorded:
            seen[effect.group, effect.account].append(effect.number)
        if effect.group == "mail" and (effect.process in killed_pids or deployment.was_unrecorded(effect)):
            unrecorded.add(order)
    for (group, account), numbers in seen.items():
        in_order = sorted(numbers) if account in OVERTAKEN else numbers
        assert in_order == list(range(1, len(numbers) + 1)), f"{group}, {account}\n{deployment.logs()}"
        assert len(numbers) - placed[account] <= bool(killed), (group, account)
