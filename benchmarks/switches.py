"""What uvloop, metrics and traces change, on Redis.

uvloop, ``--metrics`` and traces sampled at 1% each run in a separate process, alternating with a process that uses none
of them. The handler does nothing, so the effect on a real application is smaller.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable
from importlib.util import find_spec

from benchmarks.broker import running
from benchmarks.figures import MIN_ROUNDS, Figures
from benchmarks.variants import Variant, compare

MESSAGES = 8_000
SECONDS = 20.0
PLAIN = "nothing"
SWITCHES = {"uvloop": "uvloop", "metrics": "prometheus_client", "traces": "opentelemetry.sdk"}
"""The functions below, each with the module that it needs."""


def uvloop() -> Callable[[], asyncio.AbstractEventLoop]:
    from uvloop import new_event_loop

    return new_event_loop


def metrics() -> None:
    """Do what ``--metrics`` does."""
    from reliamq.telemetry.prometheus import ReliamqCollector

    ReliamqCollector()


def traces() -> None:
    from opentelemetry import trace
    from opentelemetry.sdk.trace import TracerProvider, export, sampling

    provider = TracerProvider(sampling.ParentBasedTraceIdRatio(0.01))
    nowhere = export.ConsoleSpanExporter(out=open(os.devnull, "w"), formatter=lambda span: "")  # noqa: SIM115  # to the end
    provider.add_span_processor(export.BatchSpanProcessor(nowhere))
    trace.set_tracer_provider(provider)


def _is_installed(module: str) -> bool:
    return bool(find_spec(module.partition(".")[0]) and find_spec(module))


def measure(quick: bool = False) -> Figures:
    figures = Figures(
        absent={name: "it is not installed" for name, needs in SWITCHES.items() if not _is_installed(needs)}
    )
    variants = {PLAIN: Variant()} | {
        name: Variant(f"benchmarks.switches:{name}") for name in SWITCHES if name not in figures.absent
    }
    with running("redis") as broker:
        figures |= asyncio.run(compare(broker, variants, *((2_000, 0) if quick else (MESSAGES, SECONDS, MIN_ROUNDS))))
    return figures


if __name__ == "__main__":
    logging.disable()
    measure().show()
