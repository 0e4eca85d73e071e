"""An upgrade and a rollback on real servers: nothing is lost, nothing takes effect twice, keys stay in order."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping

import pytest
from sqlalchemy import select

from reliamq.database import open_sync_engine
from reliamq.history.tables import history_tables
from reliamq.settings import DEFAULT_TABLES
from tests.system.upgrade.application import GROUPS
from tests.system.upgrade.conftest import CASES, Running, Surroundings, brokers_of, case
from tests.system.upgrade.process import ENOUGH
from tests.system.upgrade.released import FIRST_RELEASE, LATEST_RELEASE, RELEASES

pytestmark = pytest.mark.timeout(3600)
GAVE_WAY = ("late", "dead")
"""Accounts whose first order comes behind the others."""


@pytest.mark.parametrize(("release", "surroundings"), CASES, indirect=["surroundings"])
@pytest.mark.parametrize("direction", ["upgrade", pytest.param("rollback", marks=pytest.mark.soak)])
def test_each_version_finishes_what_the_other_has_stored_and_both_share_the_work(
    surroundings: Surroundings, release: str, direction: str
) -> None:
    take_turns(surroundings, release, direction)


def take_turns(surroundings: Surroundings, release: str, direction: str) -> None:
    """The second takes over from the first, the first takes over again, and then the second joins it."""
    one, other = (release, "today") if direction == "upgrade" else ("today", release)
    surroundings.late_seconds = 4 if direction == "upgrade" else 31
    first = surroundings.start(one, "first", "leaves")
    first.wait_until_it_has_left_its_work()
    first.stop()
    stored = surroundings.placed()
    second = surroundings.start(other, "second", "leaves", first)
    second.wait_until_it_has_left_its_work()
    second.wait_until(lambda: not missing(surroundings, stored))
    second.kill()
    stored = surroundings.placed()
    third = surroundings.start(one, "third", "serves", second)
    third.wait_until(lambda: not missing(surroundings, stored))
    last = surroundings.start(other, "last", "serves")
    last.wait_until_it_works()
    third.kill()
    finish(surroundings, last)

    check(surroundings, [second, third])
    attempts = {one.account: one.attempt for one in surroundings.effects() if (one.group, one.number) == ("books", 1)}
    assert attempts["soon"] > 1, "a failure in one version counts in the other"
    versions = {effect.process: effect.version for effect in surroundings.effects()}
    assert versions == {first.pid: one, second.pid: other, third.pid: one, last.pid: other}
    assert recorded_groups(surroundings) == set(GROUPS), "today's version adds its tables, and the other ignores them"


def recorded_groups(surroundings: Surroundings) -> set[str]:
    """Return the groups that have a handler in `reliamq_history_group`."""
    table = history_tables(DEFAULT_TABLES).group
    with open_sync_engine(surroundings.database) as engine, engine.connect() as connection:
        return set(connection.scalars(select(table.c.group_name).where(table.c.message_type == "Order")))


@pytest.mark.soak
@pytest.mark.parametrize(("release", "surroundings"), CASES, indirect=["surroundings"])
def test_every_process_is_replaced_by_the_new_version_and_again_by_the_old_one(
    surroundings: Surroundings, release: str
) -> None:
    running: list[Running] = []
    for number in range(3):  # one after another: at once they cannot create the tables on MariaDB
        running.append(surroundings.start(release, f"old-{number}", "serves"))
        running[-1].wait_until_it_works()
    killed = []
    for version in ("today", release):
        for number in range(3):
            successor = surroundings.start(version, f"{version}-{number}", "serves")
            successor.wait_until_it_works()
            leaving = running.pop(0)
            if number == 1:
                leaving.kill()
                killed.append(leaving)
            else:
                leaving.stop()
            running.append(successor)
    finish(surroundings, *running)

    check(surroundings, killed)


@pytest.mark.parametrize(
    ("release", "surroundings"),
    [
        case(release, broker, slow=(release, broker) not in {(FIRST_RELEASE, "redis"), (LATEST_RELEASE, "nats")})
        for release in RELEASES
        for broker in brokers_of(release)
    ],
    indirect=["surroundings"],
)
def test_a_backend_that_was_written_for_the_released_contracts_works_in_todays_application(
    surroundings: Surroundings, release: str
) -> None:
    """The released backends are such ones."""
    first = surroundings.start(f"{release} backends", "first", "leaves")
    first.wait_until_it_has_left_its_work()
    first.stop()
    last = surroundings.start(f"{release} backends", "last", "serves", first)
    finish(surroundings, last)

    check(surroundings)


def finish(surroundings: Surroundings, *running: Running) -> None:
    """Let these processes finish all orders, and stop them."""
    (surroundings.folder / ENOUGH).touch()
    answers = [surroundings.folder / f"{ENOUGH} {process.pid}" for process in running]
    running[0].wait_until(lambda: all(one.exists() for one in answers))
    running[0].wait_until(lambda: not missing(surroundings, surroundings.placed()))
    for process in running:
        process.stop()


def missing(surroundings: Surroundings, placed: Mapping[str, int]) -> set[tuple[str, str, int]]:
    """Group, account and number of the orders that had no effect yet.

    placed: by account, the number of its newest order.
    """
    done = {(one.group, one.account, one.number) for one in surroundings.effects()}
    orders = [(name, number + 1) for name, last in placed.items() for number in range(last)]
    return {(group, *order) for group in GROUPS for order in orders} - done


def check(surroundings: Surroundings, killed: Collection[Running] = ()) -> None:
    """Every order had its effect once in each group, in the order of its account.

    An effect outside the database may repeat, but only after a run whose success was not recorded.

    killed: the processes that could not say what they had done outside the database, nor that they had published.
    """
    placed = surroundings.placed()
    assert not missing(surroundings, placed)
    killed_pids = {process.pid for process in killed}
    seen, untold = defaultdict[tuple[str, str], list[int]](list), set()
    for one in surroundings.effects():
        order = (one.group, one.account, one.number)
        if order not in untold:
            seen[one.group, one.account].append(one.number)
        if one.group == "mail" and (one.process in killed_pids or surroundings.was_unrecorded(one)):
            untold.add(order)
    for (group, account), numbers in seen.items():
        in_order = sorted(numbers) if account in GAVE_WAY else numbers
        assert in_order == list(range(1, len(numbers) + 1)), f"{group}, {account}\n{surroundings.logs()}"
        assert len(numbers) - placed[account] <= bool(killed), (group, account)
