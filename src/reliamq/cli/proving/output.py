"""Prints the progress and the result of a run, as text or as one line of JSON."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable
from dataclasses import asdict

from rich.console import Console
from rich.live import Live
from rich.table import Table

from reliamq.cli.proving.move import COORDINATOR, Move
from reliamq.cli.proving.plan import Plan
from reliamq.cli.proving.proof import ProofProgress, Result
from reliamq.runtime.log_throttle import LogThrottle
from reliamq.settings import masked

__all__ = ["print_introduction", "print_result", "progress_reporter", "result_json"]

LINE_INTERVAL = 5.0
"""The seconds between progress lines if the output is not a terminal."""


def print_introduction(plan: Plan, console: Console) -> None:
    """Print what the run will do, and when it ends."""
    count = sum(plan.processes.values())
    kills = f" One of them is killed (SIGKILL) every {plan.kill_every:g} s." if plan.kill_every else ""
    driver = f" with {plan.connection}" if plan.connection else ""
    limit = f"for {plan.seconds:g} s" if plan.messages is None else f"until there are {plan.messages}"
    move = ""
    if plan.migrate_to is not None:
        spared = f" Only {COORDINATOR}, which coordinates the move, is not killed meanwhile." if plan.kill_every else ""
        move = f"Halfway, they move to {masked(plan.migrate_to)}, which adds about a minute.{spared}\n"

    console.print(
        f"{count} processes place orders, relay their messages and apply their effects{driver}.{kills}\n{move}"
        f"Orders are placed {limit}. Then every committed order must have been applied exactly once, in order.",
        markup=False,
        highlight=False,
        soft_wrap=True,
    )


def progress_reporter(live: Live, plan: Plan) -> Callable[[ProofProgress], None]:
    """Return a callback that shows progress as a live table on a terminal, and as periodic lines elsewhere."""
    throttle = LogThrottle(LINE_INTERVAL)

    def update_table(progress: ProofProgress) -> None:
        live.update(_progress_table(progress, plan))

    def print_line(progress: ProofProgress) -> None:
        if throttle.admit():
            live.console.print(
                f"{progress.seconds:5.0f} s  committed {progress.committed}  confirmed {progress.confirmed}"
                f"  effects {progress.effects}  kills {progress.kills}{_broker_kills(progress.broker_kills)}"
                f"  {_phase(progress)}",
                soft_wrap=True,
            )

    return update_table if live.console.is_terminal else print_line


def _progress_table(progress: ProofProgress, plan: Plan) -> Table:
    table = Table.grid(padding=(0, 2))
    planned = "" if plan.messages is None else f"/{plan.messages - plan.messages // 20}"
    for name, value in (
        ("committed", f"{progress.committed}{planned}"),
        ("confirmed", str(progress.confirmed)),
        ("delivered", str(progress.delivered)),
        ("effects", f"{progress.effects}/{progress.committed}"),
        ("kills", f"{progress.kills}{_broker_kills(progress.broker_kills)}"),
    ):
        table.add_row(name, f"[bold]{value}[/]")
    table.add_row(_phase(progress), f"{progress.seconds:.0f} s")
    return table


def _phase(progress: ProofProgress) -> str:
    if not progress.committed:
        return "starting processes"
    if not progress.seconds_left:
        return progress.phase
    return f"{progress.phase}, {progress.seconds_left:.0f} s left"


def _broker_kills(kills: int) -> str:
    return f" (broker kills: {kills})" if kills else ""


def print_result(result: Result, console: Console) -> None:
    """Print any crashes and violations, then the counters, and the verdict as the last line."""
    verdict = result.verdict

    def write(line: str, style: str = "") -> None:
        console.print(line, style=style or None, markup=False, soft_wrap=True)  # a quoted log line may resemble markup

    for crash, times in Counter(result.crashes).items():
        repeats = f" ({times} times)" if times > 1 else ""
        write(f"a process crashed: {crash}{repeats}", "yellow")
    for kind, ids in verdict.examples.items():
        write(f"{kind}: {', '.join(ids)}", "red")
    if result.unplaced:
        write(f"{result.unplaced} of {result.messages} planned orders were not placed", "red")
    if result.move is not None:
        write(_describe_move(result.move), "" if result.move.is_complete else "red")

    write(
        f"{verdict.committed} committed · {verdict.confirmed} confirmed · {verdict.effects} effects · "
        f"{verdict.redelivered} redelivered · {len(result.kills)} kills{_broker_kills(len(result.broker_kills))} · "
        f"{result.seconds:.1f} s"
    )
    if result.interrupted:
        write(f"interrupted: these are partial results; {verdict.in_flight} in flight, not checked", "yellow")

    style = "bold green" if result.holds else "bold red"
    console.print(_verdict_line(result), style=style, highlight=False, soft_wrap=True)


def _describe_move(move: Move) -> str:
    if move.is_complete:
        return (
            f"moved to {move.broker} in {move.seconds:.1f} s, with {move.kills} kills; "
            f"it confirmed {move.confirmed} messages"
        )

    reasons = f"; it was waiting for: {'; '.join(move.waiting_for)}" if move.waiting_for else ""
    return f"the move to {move.broker} was incomplete after {move.seconds:.1f} s{reasons}"


def _verdict_line(result: Result) -> str:
    verdict = result.verdict
    line = f"lost {verdict.lost} · doubled {verdict.doubled} · reordered {verdict.reordered}"
    if verdict.phantom or verdict.false_confirms or verdict.unbalanced:
        line += (
            f" · phantom {verdict.phantom} · false confirms {verdict.false_confirms} · unbalanced {verdict.unbalanced}"
        )
    if result.unplaced or result.crashes:
        line += f" · not placed {result.unplaced} · crashes {len(result.crashes)}"
    if result.move is not None and not result.move.is_complete:
        line += " · not moved"
    return line


def result_json(result: Result) -> str:
    """Return the counters of a run as one line of JSON."""
    counters = asdict(result.verdict)
    del counters["examples"]

    # Unless the run was interrupted, messages = committed + rolled_back + unplaced
    counters |= {name: getattr(result, name) for name in ("messages", "rolled_back", "unplaced", "interrupted")}
    counters |= {name: len(getattr(result, name)) for name in ("crashes", "kills", "broker_kills")}
    if result.move is not None:
        counters["migration"] = {**asdict(result.move), "seconds": round(result.move.seconds, 3)}
    return json.dumps({**counters, "seconds": round(result.seconds, 3)})
