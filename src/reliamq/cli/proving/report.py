"""Writes a self-contained HTML report of a run: the verdict, a timeline with the kills, and latencies."""

from __future__ import annotations

import html
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import asdict
from pathlib import Path
from string import Template

from reliamq.cli.proving.plan import Plan
from reliamq.cli.proving.proof import Result
from reliamq.settings import masked

__all__ = ["write_report"]

# The dimensions of the timeline, in SVG units
WIDTH = 960
HEIGHT = 300
LEFT = 60
BOTTOM = 30
PLOT_WIDTH = WIDTH - LEFT - 10
PLOT_HEIGHT = HEIGHT - BOTTOM - 10

COLORS = {"committed": "#1b6ca8", "confirmed": "#8a5fbf", "delivered": "#c77d0a", "effects": "#1a8754"}
PROCESS_KILL = 'stroke="#b3261e" stroke-width="1" stroke-dasharray="3 3"'
BROKER_KILL = 'stroke="#1d2430" stroke-width="2"'
POINTS = 240
"""Each curve is downsampled to roughly this many points."""

PAGE = Template("""<!doctype html>
<html lang="en"><head><meta charset="utf-8"><title>reliamq prove: $verdict</title><style>
body { font: 15px/1.5 system-ui, sans-serif; max-width: 1000px; margin: 2rem auto;
  padding: 0 1rem; color: #1d2430; }
h1 { font-size: 1.6rem; } .good { color: #1a8754; } .bad { color: #b3261e; }
table { border-collapse: collapse; } td { padding: .25rem .8rem; border-bottom: 1px solid #dde2ea; }
td.n { text-align: right; font-variant-numeric: tabular-nums; } svg { width: 100%; height: auto; background: #f7f9fc; }
text { font: 12px system-ui, sans-serif; fill: #4a5568; }
.key { margin-right: 1.2rem; } code { background: #eef1f6; }
</style></head><body>
<h1 class="$quality">$verdict</h1>
<p>$summary</p>
<table>$counters</table>
<h2>Timeline</h2>
<p>$legend <span class="key" style="color:#b3261e">┆ a process killed with SIGKILL</span>
<span class="key" style="color:#1d2430">┃ a broker killed</span></p>
$timeline
<h2>Latency from commit to effect</h2>
<p>$latency</p>
$faults
<h2>Configuration</h2>
<table>$settings</table>
</body></html>
""")


def write_report(path: Path, plan: Plan, result: Result) -> None:
    """Write the report of a run to `path`."""
    verdict = result.verdict
    counters = {name.replace("_", " "): count for name, count in asdict(verdict).items() if name != "examples"}
    counters |= {"rolled back on purpose": result.rolled_back, "not placed": result.unplaced}
    settings = {
        "broker": masked(plan.broker),
        "database": masked(plan.database),
        "connection": plan.connection or "SQLAlchemy session",
        "messages": plan.messages,
        "keys": plan.keys,
        "processes": ", ".join(f"{count} {role}s" for role, count in plan.processes.items()),
        "seed": plan.seed,
    }

    if result.move is not None:
        settings["migrate to"] = result.move.broker

    page = PAGE.substitute(
        verdict=" · ".join(f"{name} {counters[name]}" for name in ("lost", "doubled", "reordered", "phantom")),
        quality="good" if result.holds and result.finished else "bad",
        summary=html.escape(_summary(plan, result)),
        counters=_rows(counters.items()),
        legend="".join(f'<span class="key" style="color:{color}">■ {name}</span>' for name, color in COLORS.items()),
        timeline=_timeline(result),
        latency=_latency(result.latencies),
        faults=_faults(result),
        settings=_rows(settings.items()),
    )
    path.write_text(page, encoding="utf-8")


def _summary(plan: Plan, result: Result) -> str:
    summary = f"{len(result.kills)} processes and {len(result.broker_kills)} brokers killed in {result.seconds:.1f} s."
    if (move := result.move) is not None:
        outcome = "completed in" if move.is_complete else "was incomplete after"
        summary += f" The move to {move.broker} {outcome} {move.seconds:.1f} s."
    if plan.broken:
        summary += f" The rule {plan.broken} was broken on purpose."
    if result.interrupted:
        return f"{summary} The run was interrupted, so messages in flight were not checked."
    return summary if result.finished else f"{summary} Not all orders were applied before the deadline."


def _rows(pairs: Iterable[tuple[str, object]]) -> str:
    return "".join(f'<tr><td>{name}</td><td class="n">{html.escape(str(value))}</td></tr>' for name, value in pairs)


def _faults(result: Result) -> str:
    lines = [f"{kind}: {', '.join(ids)}" for kind, ids in result.verdict.examples.items()] + list(result.crashes)
    items = "".join(f"<li><code>{html.escape(line)}</code></li>" for line in lines)
    return f"<h2>What went wrong</h2><ul>{items}</ul>" if items else ""


def _latency(latencies: Sequence[float]) -> str:
    if len(latencies) < 2:
        return "Too few effects to compute percentiles."

    cuts = statistics.quantiles(latencies, n=100, method="inclusive")
    return f"p50 {cuts[49]:.3f} s, p95 {cuts[94]:.3f} s, p99 {cuts[98]:.3f} s, max {max(latencies):.3f} s"


def _timeline(result: Result) -> str:
    """Return an SVG chart of the cumulative count of each kind of event, with a vertical line for each kill."""
    kills = [(at, name, PROCESS_KILL) for at, name in result.kills]
    kills += [(at, f"broker {name}", BROKER_KILL) for at, name in result.broker_kills]
    moments = [at for times in result.timeline.values() for at in times] + [at for at, *_ in kills]
    if not moments:
        return "<p>No events were recorded.</p>"

    start = min(moments)
    duration = max(max(moments) - start, 0.001)
    max_count = max(1, *(len(times) for times in result.timeline.values()))

    def x_of(at: float) -> str:
        return f"{LEFT + (at - start) / duration * PLOT_WIDTH:.1f}"

    def y_of(count: int) -> str:
        return f"{HEIGHT - BOTTOM - count / max_count * PLOT_HEIGHT:.1f}"

    elements = [
        f'<line x1="{x_of(at)}" x2="{x_of(at)}" y1="10" y2="{HEIGHT - BOTTOM}" {style} opacity=".6">'
        f"<title>{html.escape(name)} killed at {at - start:.2f} s</title></line>"
        for at, name, style in kills
    ]

    for name, color in COLORS.items():
        if times := result.timeline.get(name):
            indexes = [*range(0, len(times), max(1, len(times) // POINTS)), len(times) - 1]
            points = " ".join(f"{x_of(times[index])},{y_of(index + 1)}" for index in indexes)
            elements.append(f'<polyline points="{points}" fill="none" stroke="{color}" stroke-width="2"/>')

    axis_labels = [
        (LEFT + 24, HEIGHT - 8, "0 s"),
        (WIDTH - 10, HEIGHT - 8, f"{duration:.2f} s"),
        (LEFT - 6, 16, str(max_count)),
        (LEFT - 6, HEIGHT - BOTTOM, "0"),
    ]
    elements += [f'<text x="{x}" y="{y}" text-anchor="end">{text}</text>' for x, y, text in axis_labels]

    return f'<svg viewBox="0 0 {WIDTH} {HEIGHT}" role="img" aria-label="timeline">{"".join(elements)}</svg>'
