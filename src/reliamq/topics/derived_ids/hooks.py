"""Gives the messages of dead-letter hooks the same ids when a redelivery calls the hooks again."""

from __future__ import annotations

from typing import Any

from reliamq.spi import DeadLetterRecord, Delivery
from reliamq.topics.derived_ids.runs import HandlerRun, Origin, Parts

__all__ = ["hook_run"]


class _HookRun(HandlerRun):
    """Hooks have no transaction, so a second run may send only the rest. Only its content identifies a message."""

    def owns(self, transaction: Any) -> bool:
        return False

    def id_by_name(self, names: Parts) -> None:
        return None


def hook_run(record: DeadLetterRecord) -> HandlerRun | None:
    """Return the run of all hooks for one dead letter, or None if their messages need new ids."""
    message = record.message
    if message.only_group is not None:  # each replay that fails is a new failure, and nothing tells two of them apart
        return None

    # A record does not show whether its topic is encrypted
    origin = Origin(message.topic, f"{record.group}/hooks", "", takes_list=False, is_encrypted=True, risks=set())
    return _HookRun(origin, [Delivery(message)], resource=None)
