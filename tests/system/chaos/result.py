"""The outcome of one cell of the matrix."""

from dataclasses import dataclass, field

TARGET_SECONDS = 30


@dataclass
class Result:
    """What one fault did to one broker.

    Attributes:
        commit: The source that ran. It and the next three are None in a result from before they were recorded.
        load: The intended load, and the settings that go with it.
        orders: The orders that were committed from the injection until the recovery.
        slowest_rate: These orders per second, in the slowest half minute.
        produced: Messages times the groups that receive them.
        lost: Effects that are missing after the recovery, without a report or although no guarantee allows it.
        reported_lost: Directly published messages, and orders, that a server lost and reliamq reported.
        replayed: Whether the log named a command that resends messages, and the suite ran it.
        duplicated: Transactional effects that happened more than once.
        repeated: Effects of the lease handler that happened more than once, which its guarantee allows.
        resume_seconds: From the end of the fault until every key of every stream had an effect again.
        pause_seconds: The longest pause of a key during the fault, if the healthy part should have continued.
        longest_wait_seconds: The longest time from a message to its effect, including the fault.
        paused_until_healed: Whether that pause ended only with the fault.
        unready_seconds: From the start of the fault until the affected processes failed /readyz.
        log_lines_per_minute: Of the noisiest process, in its noisiest minute.
        reconciliations: How often reconciliation finished during the cell; 0 for a result from before it existed.
        false_alarms: Effects that it reported as missing although they were not lost.
        reconciled_missing: Effects that it listed as missing before that command.
        failures: Why the cell failed. Missing a time target is not a failure.
    """

    fault: str
    seed: int
    commit: str | None = None
    load: str | None = None
    orders: int | None = None
    slowest_rate: float | None = None
    details: str = ""
    seconds: float = 0
    produced: int = 0
    lost: int = 0
    reported_lost: int = 0
    replayed: bool = False
    duplicated: int = 0
    repeated: int = 0
    out_of_order: int = 0
    resume_seconds: float | None = None
    pause_seconds: float | None = None
    longest_wait_seconds: float | None = None
    paused_until_healed: bool = False
    unready_seconds: float | None = None
    readiness_true: bool = True
    cause_logged: bool | None = None
    log_lines_per_minute: int = 0
    reconciliations: int = 0
    false_alarms: int = 0
    reconciled_missing: int = 0
    failures: list[str] = field(default_factory=list)

    @property
    def meets_target(self):
        return all((seconds or 0) <= TARGET_SECONDS for seconds in (self.resume_seconds, self.pause_seconds))

    def summary(self):
        verdict = "FAILED" if self.failures else "ok" if self.meets_target else "ok, but slow"
        times = {
            "resumed": self.resume_seconds,
            "paused": self.pause_seconds,
            "longest wait": self.longest_wait_seconds,
            "unready": self.unready_seconds,
        }
        figures = [
            *([f"{self.orders} orders, at least {self.slowest_rate}/s"] if self.orders else []),
            f"lost {self.lost}",
            f"duplicated {self.duplicated}",
            f"out of order {self.out_of_order}",
            *([f"replayed, reported lost {self.reported_lost}"] if self.replayed else []),
            f"{self.reconciliations} reconciliations",
            *([f"reconciled missing {self.reconciled_missing}"] if self.replayed else []),
            *(f"{name} {seconds:.0f} s" for name, seconds in times.items() if seconds is not None),
            f"{self.log_lines_per_minute} log lines/min",
        ]
        return f"{self.fault}: {verdict} ({', '.join(figures)}; took {self.seconds:.0f} s)"
