"""Derives the settings that no source sets: those of the profile, and the inbox window.

A derived value does not count as set, so it is derived again when a value that it depends on changes.
"""

from __future__ import annotations

from datetime import timedelta
from typing import Any

from reliamq.settings.durations import DAY, TEN_YEARS, round_up
from reliamq.settings.section import Section

__all__ = ["DEFAULT_WINDOW", "derive_sections", "with_defaults"]

DEFAULT_WINDOW = timedelta(days=14)
PRODUCTION_KEEP = timedelta(days=3)
"""Covers a daily backup and a weekend, and fits into the default inbox window of a consumer without the profile."""
PRODUCTION_EVERY = timedelta(seconds=15)


def derive_sections(settings: Any, retry_period: timedelta = timedelta(0)) -> dict[str, Section]:
    """Return, by name, the sections of a `Settings` that the derived values change."""
    sections: dict[str, Section] = {}
    outbox = settings.outbox

    if settings.profile == "production":
        outbox = with_defaults(outbox, keep=PRODUCTION_KEEP)
        every = PRODUCTION_EVERY if outbox.keep else timedelta(0)
        sections["outbox"] = outbox
        sections["history"] = with_defaults(settings.history, keep=outbox.keep or PRODUCTION_KEEP)
        sections["reconcile"] = with_defaults(settings.reconcile, every=every)

    # Whole days, so that a deploy which adjusts a retry policy rarely changes the window
    needed = round_up(outbox.keep + retry_period + settings.worker.replay_horizon, DAY)
    sections["worker"] = with_defaults(settings.worker, processed_window=min(max(needed, DEFAULT_WINDOW), TEN_YEARS))

    return {name: section for name, section in sections.items() if section is not getattr(settings, name)}


def with_defaults[SectionT: Section](section: SectionT, **defaults: Any) -> SectionT:
    """Return a section with these values for the settings that no source has set."""
    explicit = section.model_fields_set
    changes = {
        name: value for name, value in defaults.items() if name not in explicit and value != getattr(section, name)
    }
    if not changes:
        return section

    section_class: Any = type(section)
    changed: SectionT = section_class.model_construct(set(explicit), **{**dict(section), **changes})
    return changed
