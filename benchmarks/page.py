"""Writes docs/about/performance.md and its plot from the results."""

from __future__ import annotations

import statistics
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from benchmarks import plot
from benchmarks.bars import EFFECTS, IDLE, TITLES, bars
from benchmarks.figures import CPU, OURS, Figures, rounded, spread
from benchmarks.results import Result, Results

PAGE, PICTURE, COLUMNS = "about/performance.md", "pictures/performance.svg", 100
INTRODUCTION = """`make bench` generated this page on {days}, with Python {pythons}. Clients and servers shared one
machine: {machines}. The libraries run alternately, and ratios are computed within each round, so ratios are more
meaningful than absolute rates. Each figure is the median of all rounds, with the minimum and maximum in parentheses.
The event loop is asyncio's. Only the commands in the pipeline benchmark use uvloop, as they do wherever it is
installed."""
MACHINE = """Rates and latencies vary severalfold with other load on the host. To compare your own machine:
`model_dump_json` of a model with four fields took {microseconds} µs in this run."""
CONTEST = """256 callers publish a model of 250 bytes, and each waits for its confirmation. One worker with default
settings and `effects="repeatable"` consumes the messages. The *bare client* writes the same bytes and headers, already
serialized, with the same durability; on SQLite and PostgreSQL, its callers share a commit. It acknowledges in batches
after reading, and decodes nothing. The *second baseline* also validates the model, as every handler must; when
publishing to Redis, all its callers share one pipeline and one `WAIT`. FastStream uses its safest setting, which on
Redis waits for no replica. On RabbitMQ, every library uses one queue, although reliamq's default is four. The other
libraries publish directly to their queue. reliamq publishes through the exchanges that deliver a message to every
group, so routing on the nodes limits its rate."""
LATENCY = {
    "idle, to the handler, ms": "idle, median from commit to the handler's start, ms",
    "idle, to the effect, ms": IDLE,
    "maximum rate per second": "highest rate, orders a second",
    "p99 at half that rate, ms": "at half of that rate, 99th percentile to the committed effect, ms",
}
"""The labels of the part ``latency``, by the heads of their columns."""


def write(results: Results, folder: Path) -> Path:
    """Write page and plot into a folder, and return the page's path."""
    (folder / PAGE).parent.mkdir(exist_ok=True)
    (folder / PICTURE).parent.mkdir(exist_ok=True)
    (folder / PICTURE).write_text(plot.svg({title: results[part].figures for part, title in TITLES.items()}), "utf-8")
    sections = (_head, _brokers, _other_work, _latency, _backlogs, _core, _versions)
    blocks = [block for section in sections for block in section(results) if block]
    (folder / PAGE).write_text("\n\n".join(blocks) + "\n", "utf-8")
    return folder / PAGE


def _head(results: Results) -> Iterator[str]:
    days = sorted({result.day for result in results.values()})
    machines = " and ".join(sorted({result.machine for result in results.values()}))
    pythons = " and ".join(sorted({one.python for part, one in results.items() if not part.startswith("core-")}))
    yield "# Performance"
    yield _prose(INTRODUCTION.format(days=" to ".join(sorted({days[0], days[-1]})), machines=machines, pythons=pythons))
    if dumps := results["core"].values.get("model_dump_json: µs"):
        yield _prose(MACHINE.format(microseconds=_median(dumps)))
    rows = [(bar.what, bar.limits, bar.measured, bar.verdict) for bar in bars(results)]
    yield _table(("measurement", "target", "measured", "result"), rows)


def _brokers(results: Results) -> Iterator[str]:
    yield "## Publishing and consuming"
    yield f"![Rates of reliamq, bare client and FastStream on each broker](../{PICTURE})"
    yield _prose(CONTEST)
    rows = [row for part, title in TITLES.items() for row in _contest_rows(title, results[part].figures)]
    head = ("", "reliamq, per second", "vs. bare client", "vs. second baseline", "vs. FastStream")
    yield _table(head, sorted(rows, key=lambda row: row[0].startswith("consume")))


def _contest_rows(title: str, figures: Figures) -> Iterator[Sequence[str]]:
    for label in [label for label in figures if f": {OURS}" in label and not label.endswith(CPU)]:
        work, _, variant = label.partition(f": {OURS}")
        second = "bare, validating" if work == "consume" else "bare, gathering"
        others = ("bare", second, "FastStream", "FastStream, unsafe")
        *ratios, peer, unsafe = (spread(figures.ratios(label, f"{work}: {other}")) for other in others)
        peer += "" if unsafe == "–" else f"; vs. its unsafe default {unsafe}"
        yield f"{work}, {title}{variant}", spread(figures[label]), *ratios, peer


def _other_work(results: Results) -> Iterator[str]:
    yield "## Relay, tasks and transactions"
    rows = [
        _beside("outbox relay, PostgreSQL to Kafka", results["relay"].figures, "relay"),
        _beside("tasks on Redis", results["tasks"].figures, "tasks"),
        *_transactions(results["transactions"].figures),
        _pipeline(results["pipeline"].figures),
    ]
    yield _table(("", "reliamq, per second", "relative to"), rows)
    parts = [part for part in ("relay", "tasks", "transactions", "pipeline") if part in results]
    yield "\n".join(_prose(f"- **{part.title()}.** {results[part].method}", indent="  ") for part in parts)


def _beside(what: str, figures: Figures, work: str) -> Sequence[str]:
    others = [label.partition(": ")[2] for label in figures if not label.endswith((CPU, OURS))]
    ratios = [
        f"{'bare relay' if other == 'bare' else other}: {spread(figures.beside(work, other))}" for other in others
    ]
    return what, spread(figures.get(f"{work}: {OURS}", [])), "<br>".join(ratios)


def _transactions(figures: Figures) -> Iterator[Sequence[str]]:
    for how in [label.removesuffix(": times by hand") for label in figures if label.endswith(": times by hand")]:
        yield (
            f"transactions, {how}",
            spread(figures[f"{how}: messages a second"]),
            _listed(figures, f"{how}: times "),
        )


def _pipeline(figures: Figures) -> Sequence[str]:
    ours = next((values for label, values in figures.items() if OURS in label), [])
    rates = "<br>".join(filter(None, [spread(ours), _listed(figures, "orders a second: the pipeline", "the pipeline")]))
    return "pipeline on SQLite", rates, _listed(figures, "ratio of the pipeline to ")


def _listed(figures: Figures, prefix: str, instead: str = "") -> str:
    """Return a cell that lists the values whose labels begin with a prefix.  instead: what stands in its place."""
    labels = [label for label in figures if label.startswith(prefix)]
    return "<br>".join(f"{instead}{label.removeprefix(prefix)}: {spread(figures[label])}" for label in labels)


def _latency(results: Results) -> Iterator[str]:
    figures = results["latency"].figures
    rows = [
        (one, *(spread(figures.get(f"{one}: {label}", [])) for label in LATENCY.values())) for one in TITLES.values()
    ]
    yield from _section("End-to-end latency", results["latency"], _table(("", *LATENCY), rows))


def _backlogs(results: Results) -> Iterator[str]:
    figures = results["million"].figures
    rows = [_backlog_row(title, figures) for title in TITLES.values() if f"{title}: backlog" in figures]
    head = ("", "backlog", "publish, per second", "consume, per second", "memory, MiB")
    yield from _section("Large backlogs", results["million"], _table(head, rows))


def _backlog_row(title: str, figures: Figures) -> Sequence[str]:
    def change(what: str) -> str:
        small, large = f"{title}: {what}, small", f"{title}: {what}, large"
        return f"{_median(figures[small])} → {_median(figures[large])}: {spread(figures.ratios(large, small))}"

    return title, spread(figures[f"{title}: backlog"]), change("publish"), change("consume"), change("MiB")


def _core(results: Results) -> Iterator[str]:
    rows = [row for part, result in results.items() if part.startswith("core") for row in _core_rows(result)]
    head = ("cost per message", "publish", *(f"consume, {kind}" for kind in EFFECTS))
    yield from _section("Overhead of the core", results["core"], _table(head, rows))
    if "switches" in results:
        yield _prose(results["switches"].method)
        yield _switches(results["switches"].figures)


def _core_rows(result: Result) -> Iterator[Sequence[str]]:
    yardsticks = {"publish": "model_dump_json"} | {f"consume, {kind}": "model_validate_json" for kind in EFFECTS}
    for unit in [unit for unit in ("µs", "instructions") if f"publish: {unit}" in result.values]:
        cells = [
            f"{_median(result.values[f'{work}: {unit}'])}: × {spread(result.values[f'{work}: {unit}, times {of}'])}"
            for work, of in yardsticks.items()
        ]
        yield f"Python {result.python}: {unit}, × pydantic's", *cells


def _switches(figures: Figures) -> str:
    labels = [label.split(": ") for label in figures if not label.endswith(CPU)]
    works, (plain, *switches) = (dict.fromkeys(names) for names in zip(*labels, strict=True))
    rows = [
        (one, *(spread(figures.ratios(f"{work}: {one}", f"{work}: {plain}")) for work in works)) for one in switches
    ]
    return _table(("relative throughput with", *works), rows)


def _versions(results: Results) -> Iterator[str]:
    own = [result for part, result in results.items() if not part.startswith("core-")]
    versions = dict.fromkeys(
        f"{name}\N{NO-BREAK SPACE}{one}" for result in own for name, one in result.versions.items()
    )
    absent = [(part, *found) for part, result in results.items() for found in result.absent.items()]
    causes = " ".join(f"{peer} did not run in the part `{part}`: {cause}." for part, peer, cause in absent)
    text = f"Versions: {', '.join(sorted(versions, key=str.lower))}. {causes}"
    yield _prose(text).replace("\N{NO-BREAK SPACE}", " ")


def _section(title: str, result: Result, table: str) -> Sequence[str]:
    return (f"## {title}", _prose(result.method), table) if result.values else (f"## {title}", "Not measured.")


def _prose(text: str, indent: str = "") -> str:
    line = text.replace("``", "`").replace("\n", " ")
    return textwrap.fill(line, COLUMNS, subsequent_indent=indent, break_on_hyphens=False, break_long_words=False)


def _table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in (head, ["---"] * len(head), *rows))


def _median(values: Sequence[float]) -> str:
    return rounded(statistics.median(values))
