"""The outcome of one cell with a slow server."""

from dataclasses import dataclass, field


@dataclass
class SlownessResult:
    """What one slow server did to the service on one broker.

    Attributes:
        commit, load: As in `Result`.
        offered: The orders that the clients would have placed during the fault.
        orders: Those that were committed during it.
        effects: The effects that were committed during it.
        pause_seconds: The longest time without any effect during the fault.
        resume_seconds: From the end of the fault until the next effect.
        normal_seconds: From the end of the fault until the backlog was gone.
        discarded_connections: Connections that a process closed although the server answered on them, or None if the
            fault does not show that.
        warnings: The warnings and errors in the logs of all processes.
    """

    fault: str
    seed: int
    commit: str | None = None
    load: str | None = None
    seconds: float = 0
    offered: int = 0
    orders: int = 0
    effects: int = 0
    pause_seconds: float | None = None
    resume_seconds: float | None = None
    normal_seconds: float | None = None
    discarded_connections: int | None = None
    warnings: int = 0
    failures: list[str] = field(default_factory=list)

    def summary(self):
        times = {"paused": self.pause_seconds, "resumed": self.resume_seconds, "normal after": self.normal_seconds}
        figures = [
            f"meanwhile {self.orders} of {self.offered} orders and {self.effects} effects",
            *(f"{name} {seconds:.0f} s" for name, seconds in times.items() if seconds is not None),
            *([] if self.discarded_connections is None else [f"{self.discarded_connections} connections discarded"]),
            f"{self.warnings} warnings",
        ]
        return f"{self.fault}: {'FAILED' if self.failures else 'ok'} ({', '.join(figures)}; took {self.seconds:.0f} s)"
