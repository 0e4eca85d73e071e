"""The outcome of one cell of the chain."""

from dataclasses import dataclass, field


@dataclass
class ChainResult:
    """What one fault did to the chain on one broker.

    Attributes:
        commit, load: As in `Result`.
        orders: The orders that were judged.
        backlog: The effects that were outstanding when billing's pool was full.
        lost_by_fault: Sent messages, times their groups, that had no effect until a repair.
        repeated_steps: Steps of billing that ran again after the bank had applied their messages.
        lost: Effects that are missing at the end.
        duplicated: Surplus effects, including charges.
        double_charges: Surplus charges at the provider.
        checks: Runs of `reconcile` and results of continuous reconciliation.
        operator_commands: Commands that were needed because lost messages stayed unknown.
        recovery_seconds: From the end of the fault until every earlier order had all its effects.
    """

    fault: str
    seed: int
    commit: str | None = None
    load: str | None = None
    seconds: float = 0
    orders: int = 0
    backlog: int = 0
    lost_by_fault: int = 0
    repeated_steps: int = 0
    lost: int = 0
    duplicated: int = 0
    double_charges: int = 0
    checks: int = 0
    false_all_clears: int = 0
    false_alarms: int = 0
    operator_commands: int = 0
    recovery_seconds: float | None = None
    failures: list[str] = field(default_factory=list)

    def summary(self):
        figures = [
            f"{self.orders} orders",
            f"the fault lost {self.lost_by_fault}",
            f"{self.repeated_steps} steps repeated",
            f"still lost {self.lost}",
            f"duplicated {self.duplicated}",
            f"charged twice {self.double_charges}",
            f"{self.checks} checks",
            f"{self.operator_commands} operator commands",
            *([] if self.recovery_seconds is None else [f"recovered in {self.recovery_seconds:.0f} s"]),
        ]
        return f"{self.fault}: {'FAILED' if self.failures else 'ok'} ({', '.join(figures)}; took {self.seconds:.0f} s)"
