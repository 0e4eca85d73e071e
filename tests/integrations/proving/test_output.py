"""The summary and the exit code of `reliamq prove`."""

from __future__ import annotations

import io
import json
from dataclasses import replace

from rich.console import Console

from reliamq.cli.commands.prove import exit_code
from reliamq.cli.proving.checker import Entry, Facts, check
from reliamq.cli.proving.output import print_result, result_json
from reliamq.cli.proving.proof import Result

PASSED = check(Facts([Entry("a", "ada", 1)], [Entry("a", "ada", 1)], confirmed=["a"], delivered=["a"]))
RESULT = Result(PASSED, 2, 1, kills=(), crashes=(), seconds=1.0, finished=True, interrupted=False, latencies=())
INTERRUPTED = replace(RESULT, interrupted=True, verdict=check(Facts([Entry("a", "ada", 1)], [], interrupted=True)))


def printed(result: Result) -> list[str]:
    console = Console(file=io.StringIO(), width=40)
    print_result(result, console)
    return console.file.getvalue().splitlines()


def test_the_summary_is_one_line_however_narrow_the_window_is() -> None:
    assert printed(RESULT) == [
        "1 committed · 1 confirmed · 1 effects · 0 redelivered · 0 kills · 1.0 s",
        "lost 0 · doubled 0 · reordered 0",
    ]


def test_the_message_count_includes_committed_and_rolled_back_orders() -> None:
    counters = json.loads(result_json(RESULT))

    assert (counters["messages"], counters["committed"], counters["rolled_back"], counters["unplaced"]) == (2, 1, 1, 0)


def test_a_crash_or_an_unplaced_order_fails_the_run() -> None:
    crashed = replace(RESULT, crashes=["worker-0 exited with code 1: [boom]"] * 3)
    short = replace(RESULT, messages=5)

    assert "a process crashed: worker-0 exited with code 1: [boom] (3 times)" in printed(crashed)
    assert "3 of 5 planned orders were not placed" in printed(short)
    assert [exit_code(result) for result in (RESULT, crashed, short)] == [0, 1, 1]


def test_an_interruption_reports_the_messages_in_flight_and_exits_with_130() -> None:
    assert "interrupted: these are partial results; 1 in flight, not checked" in printed(INTERRUPTED)
    assert json.loads(result_json(INTERRUPTED))["in_flight"] == 1
    assert exit_code(INTERRUPTED) == 130


def test_a_violation_exits_with_1_even_after_an_interruption() -> None:
    doubled = check(Facts([Entry("a", "ada", 1)], [Entry("a", "ada", 1)] * 2, interrupted=True))

    assert exit_code(replace(INTERRUPTED, verdict=doubled)) == 1
