"""The read-ahead budget is bounded and fair, and never stops an empty account."""

import itertools
import random

import pytest

from reliamq.parts.window import Entry, Room, Window
from reliamq.runtime.read_ahead import BUFFER_BYTES, Account, Budget

MESSAGE_BYTES = 100_000


@pytest.mark.parametrize("count", [1, 12, 400, 1600])
def test_accounts_that_never_drain_stay_bounded_and_leave_room_for_an_empty_one(count):
    budget = Budget(BUFFER_BYTES)
    for account in [Account(budget) for _ in range(count)]:
        assert account.room > 0
        account.hold(max(MESSAGE_BYTES, account.room))

    assert budget.used <= 1.25 * BUFFER_BYTES + count * MESSAGE_BYTES


def test_idle_accounts_take_nothing_from_a_busy_one():
    budget = Budget(BUFFER_BYTES)
    accounts = [Account(budget) for _ in range(400)]

    assert accounts[0].room == Account(Budget(BUFFER_BYTES)).room


def test_accounts_with_a_backlog_converge_on_equal_shares():
    budget = Budget(BUFFER_BYTES)
    held = {Account(budget): 0 for _ in range(20)}

    for account in random.Random(1).choices(list(held), k=10_000):
        held[account] = max(0, held[account] - MESSAGE_BYTES)
        account.hold(held[account])
        held[account] += account.room
        account.hold(held[account])

    assert max(held.values()) < 1.2 * min(held.values())


def test_a_running_fetch_counts_until_its_account_is_closed():
    budget = Budget(BUFFER_BYTES)
    account = Account(budget)

    with account.reserving(account.room):
        assert account.room == 0
        account.close()
    account.hold(MESSAGE_BYTES)
    account.close()

    assert (budget.used, budget.accounts) == (0, 0)


def fill_with_retries(account):
    """Return how many delayed messages a partition buffers before it stops fetching."""
    window = Window()
    window._account = account
    while account.room:
        entry = Entry(window.count_delayed(0), None, MESSAGE_BYTES, None)
        entry.due = 30
        window.add(entry)
        assert not window.take(Room(1, 1, 1, itertools.count(1)), now=0)
    return window.count_delayed(0)


def test_a_few_retries_do_not_stop_a_partition_while_the_budget_is_used_up():
    budget = Budget(BUFFER_BYTES)
    Account(budget).hold(BUFFER_BYTES)
    accounts = [Account(budget) for _ in range(400)]

    counts = [fill_with_retries(account) for account in accounts]

    assert counts[0] > 100
    assert sum(counts) * MESSAGE_BYTES <= BUFFER_BYTES / 3 + 2 * len(accounts) * MESSAGE_BYTES
    for account in accounts:
        account.close()
    assert (budget.used, budget.overdraft) == (BUFFER_BYTES, 0)
