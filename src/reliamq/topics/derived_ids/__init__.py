"""Gives a follow-up message the same id when its handler runs again after a restore of the database (I7).

A *follow-up* is a message that a transactional handler sends without `id=`. The handled message is its *cause*. The
derivation is a stored format: a change would repeat the effects of every recovery that spans the upgrade.
"""

from reliamq.parts.identity import is_derived_id
from reliamq.topics.derived_ids.content import content_of, values_in
from reliamq.topics.derived_ids.hashing import derive_id, timestamp_in
from reliamq.topics.derived_ids.risks import RepeatRisk, risks_of
from reliamq.topics.derived_ids.runs import (
    HandlerRun,
    Origin,
    active_run,
    current_run,
    hook_run,
    in_own_transaction,
    named_id,
)

__all__ = [
    "HandlerRun",
    "Origin",
    "RepeatRisk",
    "active_run",
    "content_of",
    "current_run",
    "derive_id",
    "hook_run",
    "in_own_transaction",
    "is_derived_id",
    "named_id",
    "risks_of",
    "timestamp_in",
    "values_in",
]
