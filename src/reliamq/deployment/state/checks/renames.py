"""Keeps a saga from running its past messages again under a new name.

Its new group would start at the earliest retained message, and neither the inbox nor the stored instances would
recognize any of them. Starting at the latest message is not enough: the workers of both names would handle the new
messages during a rolling deploy, and replies would not find their instances.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterator, Sequence

from reliamq.deployment.state.checks.starts import find_ignored_starts
from reliamq.deployment.state.layout import Layout
from reliamq.group_catalog.queries import own_groups
from reliamq.spi import ConfigurationError
from reliamq.stores import Databases
from reliamq.stores.progress_table.deployment_state import AppRecord, DeploymentState
from reliamq.topics.groups import SAGA_PREFIX

__all__ = ["RenamedSaga", "check_for_renames"]

logger = logging.getLogger("reliamq.deployment")

TRIMMING_SECONDS = 86_400.0
"""A broker may keep messages this long after their retention."""


class RenamedSaga(ConfigurationError):
    """A deploy has replaced a saga with another one on the same topic."""


async def check_for_renames(layout: Layout, state: DeploymentState, databases: Databases, now: float) -> None:
    """Raise RenamedSaga if the previous version had a saga in place of a new one. Warn if an earlier version had."""
    current = layout.to_record()
    previous = _previous_versions(state, current)
    new_sagas = {name for name in current.sagas if not any(name in app_record.groups for app_record in previous)}
    pairs = list(_find_predecessors(state, current, new_sagas))
    if not pairs:
        return

    from reliamq.deployment.state.checks.rows import read_last_steps

    last_steps = await read_last_steps(databases, {name for new, old, _ in pairs for name in (new, old)})
    ignored_starts = await find_ignored_starts(layout)

    for new, old, topic in pairs:
        spec = layout.specs[topic]
        skips_past = any(group.name == new and group.start == "latest" for group in spec.groups)
        has_expired = last_steps.get(old, 0.0) < now - spec.retention.total_seconds() - TRIMMING_SECONDS
        if new in last_steps or has_expired or (skips_past and (topic, new) not in ignored_starts):
            continue

        problem = (
            f"saga '{new.removeprefix(SAGA_PREFIX)}' is new, and would run again the retained messages of topic "
            f"'{topic}' that the former saga '{old.removeprefix(SAGA_PREFIX)}' has handled. If the saga was renamed, "
            "deploy it under its former name, which is stored with its instances"
        )
        if any(topic in app_record.sagas.get(old, ()) for app_record in previous):
            raise RenamedSaga(
                f"{problem}. If it is a different saga, run 'reliamq groups remove MODULE:APP {old}' first, or keep "
                "the former one in this deploy"
            )
        logger.warning("%s", problem)


def _previous_versions(state: DeploymentState, current: AppRecord) -> Sequence[AppRecord]:
    """Return the previous version of the application, as opposed to other applications with the same database."""
    related = [app_record for app_record in state.apps if not set(app_record.groups).isdisjoint(current.groups)]
    return related or [app_record for app_record in state.apps if app_record.source in (None, current.source)]


def _find_predecessors(
    state: DeploymentState, current: AppRecord, new_sagas: Collection[str]
) -> Iterator[tuple[str, str, str]]:
    """Yield a new saga, a former saga and a topic of both."""
    for new in sorted(new_sagas):
        for topic in current.sagas[new]:
            for old in own_groups(state, topic):
                if old.startswith(SAGA_PREFIX) and old not in current.groups:
                    yield new, old, topic
