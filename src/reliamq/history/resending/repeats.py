"""Says, before messages are sent again, where a repeated effect cannot be excluded (I7).

If a service's database has lost data, its handlers run a second time, and so do its other groups that get their
follow-ups. The warnings therefore cover all groups of the service.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence

from reliamq.history.recording.risks import DERIVES_IDS, REPEATS, UPGRADED
from reliamq.history.tracking.groups import Group
from reliamq.history.tracking.reader import ServiceReader
from reliamq.runtime.text import visible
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


async def describe_repeats(group: Group, oldest_sent_at: float) -> Sequence[str]:
    """Return the warnings about sending messages to a group again, the oldest of which was sent at this local time."""
    return [
        f"if the database of {reader.name} has lost data, an effect may repeat: {reason}"
        for reader in group.readers
        if any((row.topic, row.group) == (group.topic, group.name) and row.message_type for row in reader.groups)
        for reason in await _read_reasons(reader, oldest_sent_at)
    ]


async def _read_reasons(reader: ServiceReader, oldest_sent_at: float) -> Sequence[str]:
    notices = {notice.name: notice for notice in await reader.notices(REPEATS)}
    derives_ids = notices.pop(DERIVES_IDS, None)
    reasons = sorted(_describe(notice.state) for notice in notices.values())
    if derives_ids is None:
        return [RANDOM_IDS, *reasons]

    is_recent = oldest_sent_at < derives_ids.checked_at - reader.offset + ROLLOUT_SECONDS
    return [RANDOM_IDS, *reasons] if derives_ids.state == UPGRADED and is_recent else reasons


def _describe(state: str) -> str:
    try:
        fields = json.loads(state)
        return f"group '{visible(fields['group'])}' {REASONS[fields['risk']]}"
    except (ValueError, LookupError, TypeError):
        return UNKNOWN_REASON
