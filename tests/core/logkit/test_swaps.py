"""Workers stop swapping partitions, also if rounding makes their loads differ."""

import random

from reliamq.logkit.balance import Balance, GroupView


def settles(rng):
    balances = [Balance() for _ in range(rng.randint(2, 4))]
    groups = {str(name): (rng.choice([1, 6]), [each.worker for each in balances]) for name in range(rng.randint(4, 10))}

    def observe(balance, name):
        partitions, workers = groups[name]
        balance.observe(name, GroupView(partitions, tuple(workers)))

    for balance in balances:  # the order of the groups decides how sums are rounded
        for name in rng.sample(list(groups), len(groups)):
            observe(balance, name)

    quiet_rounds = 0
    for _ in range(50):
        quiet_rounds += 1
        for balance in balances:
            for name, (_, workers) in groups.items():
                observe(balance, name)
                if (other := balance.find_swap(name)) is not None:
                    workers[workers.index(balance.worker)] = workers[other]
                    workers[other] = balance.worker
                    observe(balance, name)
                    quiet_rounds = 0
        if quiet_rounds == 2:
            return True
    return False


def test_swaps_end():
    assert [seed for seed in range(300) if not settles(random.Random(seed))] == []
