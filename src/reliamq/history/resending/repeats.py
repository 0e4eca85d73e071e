"""Says, before messages are sent again, where a repeated effect cannot be excluded (I7).

If a service's database has lost data, its handlers run a second time, and so do its other groups that get their
follow-ups. The warnings therefore cover all groups of the service.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from reliamq.history.tracking.groups import Group
from reliamq.history.tracking.reader import ServiceReader
from reliamq.runtime.text import visible
from reliamq.stores.history_tables import Evidence
from reliamq.stores.progress_table.notices import read_repeat_risks
from reliamq.topics.derived_ids import RepeatRisk

__all__ = ["describe_repeats"]

ROLLOUT_SECONDS = 3600.0
"""How long older workers are assumed to run after the first newer process has started."""
REASONS: Mapping[str, str] = {
    RepeatRisk.LIST: "takes lists, and a message that it sends gets a new id if its content changes or matches no "
    "single message of the list",
    RepeatRisk.SAGA: "is a saga, and may send a message under a new id if its steps run in another order",
    RepeatRisk.NEW_KEY: "sends messages whose keys are not in the handled message, and a new key means a new id",
    RepeatRisk.POSITION: "sends several messages with one type and key, whose ids depend on their order",
    RepeatRisk.OUTSIDE: "sends messages outside its transaction, whose ids depend on their content and the attempt",
    RepeatRisk.LEASE: 'has a handler with effects="lease", which repeats its effect if its leases were lost too',
}
UNKNOWN_REASON = "it has recorded a reason that this version of reliamq does not know"
RANDOM_IDS = "it may have sent messages with random ids, as reliamq 0.2 and earlier do, and would send them anew"
UNRECORDED_RISKS = (
    "if the database of {} was restored, its handlers run again, and may send other follow-ups than before. A "
    "follow-up with a new key can take effect twice. If the follow-ups' ids depend on their order, one can be "
    "discarded as a duplicate of another. When the handlers have caught up, look for diverged messages in their "
    "application, on its dashboard or with 'reliamq reconcile --since all'"
)


async def describe_repeats(group: Group, oldest_sent_at: float) -> Sequence[str]:
    """Return the warnings about sending messages to a group again, the oldest of which was sent at this local time."""
    warnings = []
    for reader in group.readers:
        handlers = reader.groups.of(group.topic, group.name).handlers.values()
        reasons = await _read_reasons(reader, oldest_sent_at) if handlers else ()
        warnings += [f"if the database of {reader.name} has lost data, an effect may repeat: {why}" for why in reasons]

        if any(handler.evidence is Evidence.INBOX for handler in handlers):
            warnings.append(UNRECORDED_RISKS.format(reader.name))
    return warnings


async def _read_reasons(reader: ServiceReader, oldest_sent_at: float) -> Sequence[str]:
    recorded = await read_repeat_risks(reader.notices)
    reasons = sorted(UNKNOWN_REASON if risk is None else _describe(*risk) for risk in recorded.risks)
    may_have_random_ids = oldest_sent_at < recorded.random_ids_until - reader.offset + ROLLOUT_SECONDS
    return [RANDOM_IDS, *reasons] if may_have_random_ids else reasons


def _describe(group: str, risk: RepeatRisk) -> str:
    return f"group '{visible(group)}' {REASONS[risk]}"
