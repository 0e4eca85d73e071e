"""The faults of the chain.

Each takes the chain and a function that runs the traffic which the fault is going to lose. It returns, with all
servers running again, the time from which the loss could be seen.
"""

import math
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import NamedTuple

from tests.support.servers.postgresql import postgresql_18
from tests.system.chaos.faults.data_loss import BACKLOG_SECONDS, DOWN_SECONDS
from tests.system.chaos.infrastructure.commands import wait_for


def control(chain, run_traffic):
    run_traffic()
    chain.burst()
    return math.inf


def restore(chain, run_traffic):
    database = chain.billing.database
    database.snapshot()
    _run_until_verified(chain, run_traffic)

    _start_burst(chain)
    database.kill()
    time.sleep(DOWN_SECONDS)
    database.restore()
    lost_at = time.time()
    database.start()
    return lost_at


def pg_restore(chain, run_traffic):
    """Billing is stopped for the restore. The other services keep checking it, also while its tables are empty."""
    primary = chain.billing.database.primary

    def run(program, *arguments):
        primary.run(postgresql_18() / program, f"--dbname={chain.billing.database.url}", *arguments)

    run("pg_dump", "--format=custom", "--file=dump")
    _run_until_verified(chain, run_traffic)

    _start_burst(chain)
    chain.stop_instances(*chain.billing.hosts)
    run("pg_restore", "--clean", "--section=pre-data", "dump")
    lost_at = time.time()

    chain.timeline.add("billing's tables are empty")
    rounds = f"SELECT 1 FROM reliamq_history_progress WHERE checked_at > {lost_at + DOWN_SECONDS}"
    wait_for(lambda: chain.shop.query(rounds), "the shop to check the empty tables", interval=1)

    run("pg_restore", "--section=data", "--section=post-data", "dump")
    chain.start_instances(*chain.billing.hosts)
    return lost_at


def failover(chain, run_traffic):
    database = chain.billing.database
    with (
        database.asynchronous(),
        ExitStack() as promotion,
        chain.network.partitioned([database.primary], [database.standby]),
    ):
        run_traffic()
        _start_burst(chain)
        promotion.enter_context(database.failed_over(database.primary))
        time.sleep(DOWN_SECONDS)
        return time.time()


def wipe(chain, run_traffic):
    """The bank is down and billing is frozen, so that the broker loses a backlog on both links."""
    run_traffic()
    chain.stop_instances(*chain.bank.hosts)
    _start_burst(chain)

    with ExitStack() as stack:
        for host in chain.billing.hosts:
            stack.enter_context(host.paused())
        time.sleep(BACKLOG_SECONDS)
        chain.broker.kill()

    time.sleep(DOWN_SECONDS)
    chain.broker.wipe()
    lost_at = time.time()
    chain.broker.start()
    chain.start_instances(*chain.bank.hosts)
    return lost_at


def _run_until_verified(chain, run_traffic):
    """Make the restore undo effects that continuous reconciliation has already verified."""
    after_backup = time.time() + DOWN_SECONDS
    run_traffic()

    def is_verified():
        return any(check.is_continuous and check.until > after_backup for check in chain.shop.checks(after_backup))

    wait_for(is_verified, "the shop to verify orders that the backup lacks", interval=1)


def _start_burst(chain):
    """Return while billing is in the middle of a burst."""
    sent = f"SELECT 1 FROM reliamq_outbox_sent WHERE sent_at > {time.time()} OFFSET 20"
    chain.burst()
    wait_for(lambda: chain.billing.query(sent), "billing to work on the burst")


class Fault(NamedTuple):
    title: str
    inject: Callable
    repeats_steps: bool = False


CHAIN_BROKERS = ["kafka", "rabbitmq", "redis"]
CHAIN_FAULTS = {
    "chain-control": Fault("No loss", control),
    "chain-restore": Fault("Restore from a snapshot", restore, repeats_steps=True),
    "chain-pg-restore": Fault("`pg_restore`", pg_restore, repeats_steps=True),
    "chain-failover": Fault("Asynchronous failover", failover, repeats_steps=True),
    "chain-wipe": Fault("Wipe of the broker", wipe),
}
