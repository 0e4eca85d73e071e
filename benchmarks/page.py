"""Writes sections into the pages of the manual.

Their prose describes methods only. Every outcome is in a table, so a page is true whatever was measured.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator
from pathlib import Path

from tests import ROOT

from benchmarks import plot, readme
from benchmarks.deploy.section import DEPLOYS
from benchmarks.figures import spread
from benchmarks.job.broker_section import COMPARISON
from benchmarks.job.sections import MAIN_JOB, PICTURE, PRODUCTION
from benchmarks.markdown import join, paragraph, table
from benchmarks.ordinary.section import ORDINARY_DAY
from benchmarks.results import Results
from benchmarks.scale import sections as scale
from benchmarks.section import Section
from benchmarks.steady.section import steady_load

SWITCHES = {"uvloop": "uvloop", "metrics": "`--metrics`", "traces": "Traces, 1% sampled"}


def publish(section: Section, results: Results, root: Path) -> Path:
    """Rewrite a section in the repository at `root`, and return its page.

    Raises:
        NotPublishable: Its results do not meet the conditions for publication. Nothing was written.
    """
    section.check_publishable(results)
    return write(section, results, root)


def write(section: Section, results: Results, root: Path) -> Path:
    """Like `publish`, but for any results. A section that its page lacks is appended."""
    file = root / section.page
    texts = {text.partition("\n")[0]: text for text in re.split(r"\n(?=## )", file.read_text("utf-8"))}
    texts[section.heading] = join(section(results))
    file.write_text("\n".join(texts.values()), "utf-8")

    if section is MAIN_JOB:
        (root / "docs" / PICTURE).write_text(plot.svg(results["job"].figures), "utf-8")
    if section is COMPARISON:
        readme.update(results.only(section.parts), root / "README.md")
    return file


def copy_pages(root: Path) -> None:
    """Copy the files that `write` changes into another folder, for a draft."""
    for name in {"README.md", f"docs/{PICTURE}", *(section.page for section in SECTIONS)}:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, root / name)


def _switches(results: Results) -> Iterator[str]:
    figures = results["switches"].figures
    works = ("publish on Redis", "consume on Redis")
    rows = [
        (title, *(spread(figures.ratios(f"{work}: {switch}", f"{work}: nothing")) for work in works))
        for switch, title in SWITCHES.items()
    ]

    yield paragraph("""
        Each row is the throughput on Redis with one feature, divided by the throughput without it. There is no outbox
        and no transaction, and the handler is empty, so each feature weighs far more here than in the main job.""")
    yield table(("Feature", "Publish", "Consume"), rows)


SECTIONS = (
    COMPARISON,
    ORDINARY_DAY,
    MAIN_JOB,
    PRODUCTION,
    Section("## uvloop, metrics and traces", "switches", _switches, has_rounds=True),
    DEPLOYS,
    *scale.SECTIONS,
    Section("## An hour of steady load", "steady", steady_load),
)
