"""Runs one cell of the chain: a backlog, a fault in the middle of a rolling restart, and the recovery."""

import math
import shlex
import time
from collections import Counter
from contextlib import ExitStack, contextmanager

from tests.system.chaos.chain import checker
from tests.system.chaos.chain.faults import CHAIN_FAULTS
from tests.system.chaos.chain.result import ChainResult
from tests.system.chaos.chain.services.shared import LOAD
from tests.system.chaos.infrastructure.commands import wait_for

USABLE_CONNECTIONS = 10
"""Slow handlers leave up to five of a pool's 15 connections to other subscriptions."""
STALL_SECONDS = 180
"""Long enough for a lease to expire, a retry of an early message, and two slow rounds of continuous reconciliation."""
POLL_SECONDS = 2

_FULL_POOLS = f"""
    SELECT client_addr FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND query LIKE 'INSERT INTO effects%'
    GROUP BY client_addr HAVING count(*) >= {USABLE_CONNECTIONS}
"""


class ChainExperiment:
    def __init__(self, chain, name, seed):
        self.result = ChainResult(name, seed, load=LOAD)
        self.began_at = time.time()

        self._chain = chain
        self._fault = CHAIN_FAULTS[name]
        self._note = chain.timeline.add
        self._fail = self.result.failures.append
        self._undisturbed_until = math.inf

    def run(self):
        chain = self._chain
        chain.reconcile_since(self.began_at)
        self._fill_pools()

        lost_at = self._fault.inject(chain, self._run_traffic)
        healed_at = time.time()
        self._note("HEALED")
        chain.restart_instance(chain.billing.hosts[1])

        cutoff = time.time()
        if self._wait_for_effects(cutoff) or (self._resolve_unknown() and self._wait_for_effects(cutoff)):
            self.result.recovery_seconds = round(time.time() - healed_at)
            self._note("RECOVERED")
            self._wait_for_all_clear(healed_at)

        sent = chain.sent()
        checks = chain.checks(self.began_at)
        ledger = chain.ledger()
        self._judge_effects(ledger, cutoff)
        self._judge_reports(checks, ledger.gaps(sent), lost_at)
        self._judge_alarms(checks, math.inf if lost_at == math.inf else self._undisturbed_until)
        self.result.seconds = round(time.time() - self.began_at)

    def _fill_pools(self):
        """Send a burst down the chain. Each database stalls until a process has filled its pool, less the reserve."""
        chain = self._chain
        with ExitStack() as stack:
            stalls = {service: stack.enter_context(_stalled(service)) for service in chain.services}
            chain.burst()

            for service, connection in stalls.items():
                wait_for(lambda service=service: service.query(_FULL_POOLS), f"a full pool in {service.name}")
                self._note(f"a pool of {service.name} is full")
                self.result.backlog = max(self.result.backlog, len(chain.ledger().absent()))
                connection.execute("ROLLBACK")

    def _run_traffic(self):
        """Begin the rolling restart under load, and return when some of the new orders have passed the whole chain."""
        chain = self._chain
        started_at = time.time()
        chain.burst()
        chain.restart_instance(chain.billing.hosts[0])

        wait_for(
            lambda: chain.ledger().has_both_arrival_orders(started_at), "both arrival orders", interval=POLL_SECONDS
        )
        self._undisturbed_until = time.time()
        self._note(f"FAULT {self._fault.title}")

    def _wait_for_effects(self, cutoff):
        """Return whether every order from before `cutoff` got its effects. Customers keep ordering meanwhile."""
        fewest = math.inf
        progressed_at = time.time()
        while absent := len(self._chain.ledger().absent(cutoff)):
            if absent < fewest:
                fewest = absent
                progressed_at = time.time()
            elif self._is_stalled(progressed_at):
                return False
            time.sleep(POLL_SECONDS)
        return True

    def _is_stalled(self, since):
        """After a loss, a saga holds its older timeouts back for up to ten minutes, and keeps logging that."""
        holds = [at for at, line in self._chain.log_lines(since) if "are held back for" in line.message]
        return time.time() > max(holds, default=since) + STALL_SECONDS

    def _resolve_unknown(self):
        """Run the commands that reconciliation gives for its unknown messages, and return whether it gives any."""
        for service in self._chain.services:
            runs = [check for check in service.checks(self.began_at) if check.is_complete and not check.is_continuous]
            for command in runs[-1].commands if runs else []:
                output = self._chain.command(service, *shlex.split(command)[1:], "--yes")
                self._note(f"OPERATOR in {service.name}: {command}: {output}")
                self.result.operator_commands += 1
        return self.result.operator_commands > 0

    def _wait_for_all_clear(self, healed_at):
        """Wait until both kinds of check have cleared each service. A late duplicate has arrived by then."""
        recovered_at = time.time()

        def is_clear(service):
            clear = [check for check in service.checks(healed_at) if check.is_all_clear and not check.dead]
            is_verified = any(check.is_continuous and check.until > healed_at for check in clear)
            return is_verified and any(not check.is_continuous and check.ended_at > recovered_at for check in clear)

        while unclear := [service.name for service in self._chain.services if not is_clear(service)]:
            if self._chain.ledger().duplicated():
                return
            if self._is_stalled(recovered_at):
                self._fail(f"reconciliation does not clear {unclear} after the recovery")
                return
            time.sleep(POLL_SECONDS)

    def _judge_effects(self, ledger, cutoff):
        result = self.result
        absent = ledger.absent(cutoff)
        duplicated = ledger.duplicated()
        result.orders = len(ledger.orders(self.began_at, cutoff))
        result.lost = len(absent)
        result.duplicated = len(duplicated)
        result.double_charges = sum(kind == "charge" for kind, _ in duplicated)
        result.repeated_steps = ledger.repeated_steps(self.began_at)

        for problem, effects in {
            "missing": absent,
            "duplicated": duplicated,
            "unexpected": ledger.unexpected(),
        }.items():
            if effects:
                kinds = dict(Counter(kind for kind, _ in effects))
                self._fail(f"{len(effects)} effects are {problem}: {kinds}, such as {effects[0]}")

        if self._fault.repeats_steps and not result.repeated_steps:
            self._fail("no step of billing ran twice, so the cell proves nothing")
        if exited := self._chain.exited():
            self._fail(f"a process has exited: {exited}")

    def _judge_reports(self, checks, gaps, lost_at):
        self.result.checks = len(checks)
        if silent := checker.without_advice(checks):
            self._fail(f"{len(silent)} checks give no command for their unknown messages: {self._describe(silent)}")

        losses = []
        if lost_at < math.inf:
            checks = [check for check in checks if check.started_at > lost_at]
            losses = checker.find_losses(gaps, self._chain.repairs(lost_at), lost_at)
            self.result.lost_by_fault = len(losses)
            if not losses:
                self._fail("the fault lost no message, so the cell proves nothing")

        if wrong := checker.false_all_clears(checks, gaps, losses):
            self.result.false_all_clears = len(wrong)
            self._fail(f"{len(wrong)} checks overlook messages without an effect: {self._describe(wrong)}")

    def _judge_alarms(self, checks, until):
        alarms = checker.false_alarms([check for check in checks if check.ended_at < until])
        lines = [line for at, line in self._chain.log_lines(self.began_at) if at < until]
        errors = [line for line in lines if line.level not in ("info", "warning") and line.logger.startswith("reliamq")]
        self.result.false_alarms = len(alarms) + len(errors)

        if alarms:
            self._fail(f"{len(alarms)} checks raise an alarm without a loss: {self._describe(alarms)}")
        if errors:
            self._fail(f"{len(errors)} errors are logged without a loss, such as: {errors[0].message}")

    def _describe(self, checks):
        return "".join(f"\n    {check.describe(self.began_at)}" for check in checks[:5])


@contextmanager
def _stalled(service):
    """Block the writes of a service, as the creation of an index does."""
    with service.database.connect() as connection:
        connection.execute("BEGIN; LOCK TABLE effects IN SHARE MODE")
        yield connection
