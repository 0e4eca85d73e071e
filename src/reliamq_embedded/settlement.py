"""Records handler starts, renews leases and settles deliveries, but only for the consumer that still owns them.

A receipt is a message's position in the group's order, plus the number of the claim that delivered it. A redelivery
has a higher claim number, which fences the old receipt (C12).
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Iterable, Sequence

from reliamq.spi import Ack, Release, Retry, Settlement
from reliamq_embedded.chains import promote_heads, release_later
from reliamq_embedded.rows import REQUEUED

__all__ = ["BEGIN", "EXTEND", "Receipt", "settle", "update_owned"]

Receipt = tuple[int, int]
Returned = tuple[int, float, int, str]  # position, due time, failures to add, reason

READ_OWNED = """
    SELECT
        json_group_array(json_array(d.position, d.claim)),
        EXISTS (SELECT 1 FROM delivery WHERE group_id = :group AND state = 0)
    FROM json_each(:receipts) r
    CROSS JOIN delivery d
        ON d.group_id = :group
        AND d.position = json_extract(r.value, '$[0]')
        AND d.claim = json_extract(r.value, '$[1]')
"""

TOUCH_FROM = """
    INSERT INTO touched
    SELECT chain, min(position)
    FROM delivery
    WHERE group_id = :group AND position IN (SELECT value FROM json_each(:positions)) AND +chain IS NOT NULL
    GROUP BY chain
"""

TOUCH = """
    INSERT OR IGNORE INTO touched
    SELECT DISTINCT chain, NULL
    FROM delivery
    WHERE group_id = :group AND position IN (SELECT value FROM json_each(:positions)) AND +chain IS NOT NULL
"""

ACKNOWLEDGE = "DELETE FROM delivery WHERE group_id = :group AND position IN (SELECT value FROM json_each(:positions))"

STAGE_RETURNED = """
    INSERT INTO returned
    SELECT json_extract(value, '$[0]'), key, json_extract(value, '$[1]'), json_extract(value, '$[2]'),
        json_extract(value, '$[3]')
    FROM json_each(:rows)
"""

RETURN_IN_PLACE = """
    UPDATE delivery
    SET state = iif(chain IS NULL, 1, 0), owner = CAST(:now AS INTEGER), claim = 0, begun = 0,
        due_at = r.due_at, failures = failures + r.counts, reason = r.reason
    FROM returned r
    WHERE delivery.group_id = :group
        AND delivery.position = r.position
        AND delivery.position IN (SELECT position FROM returned)
"""

RESERVE_POSITIONS = """
    UPDATE topic
    SET last = last + :count
    WHERE id = (SELECT topic_id FROM group_ WHERE id = :group)
    RETURNING last - :count
"""

REQUEUE = f"""
    UPDATE delivery
    SET state = {REQUEUED}, chain = NULL, owner = CAST(:now AS INTEGER), claim = 0, begun = 0,
        due_at = r.due_at, failures = failures + r.counts, reason = r.reason, position = :before + 1 + r.place
    FROM returned r
    WHERE delivery.group_id = :group
        AND delivery.position = r.position
        AND delivery.position IN (SELECT position FROM returned)
"""

BEGIN = """
    UPDATE delivery
    SET begun = 1
    WHERE group_id = :group AND position IN (SELECT value FROM json_each(:positions))
"""

EXTEND = """
    UPDATE delivery
    SET due_at = :until
    WHERE group_id = :group AND position IN (SELECT value FROM json_each(:positions))
"""


def _read_owned(connection: sqlite3.Connection, group: int, receipts: Sequence[Receipt]) -> tuple[set[Receipt], bool]:
    """Return the receipts that are still valid, and whether any message of the group is blocked by an earlier one."""
    found, waiting = connection.execute(READ_OWNED, {"group": group, "receipts": json.dumps(receipts)}).fetchone()
    return {(position, claim) for position, claim in json.loads(found)}, bool(waiting)


def update_owned(
    connection: sqlite3.Connection, statement: str, group: int, receipts: Sequence[Receipt], until: float
) -> set[Receipt]:
    """Run `BEGIN` to record handler starts (C4), or `EXTEND` to renew leases to the Unix time `until` (C7).

    Returns:
        The receipts that are still valid. Only their deliveries are updated.
    """
    owned, _ = _read_owned(connection, group, receipts)
    positions = _json(position for position, _ in owned)
    connection.execute(statement, {"group": group, "until": until, "positions": positions})
    return owned


def settle(
    connection: sqlite3.Connection, group: int, settlements: Sequence[tuple[Receipt, Settlement]], now: float
) -> tuple[set[Receipt], bool]:
    """Acknowledge, release or retry deliveries.

    Returns:
        The receipts that were still valid, and whether messages may have become available or been scheduled.
    """
    owned, waiting = _read_owned(connection, group, [receipt for receipt, _ in settlements])

    acked: list[int] = []
    in_place: list[Returned] = []  # releases, blocking retries, and retries without a key
    requeued: list[Returned] = []  # non-blocking retries
    unsettled = set(owned)
    for receipt, settlement in settlements:
        if receipt not in unsettled:
            continue
        unsettled.remove(receipt)  # if a batch settles a delivery twice, the first settlement counts

        position, _ = receipt
        match settlement:
            case Ack():
                acked.append(position)
            case Release():
                in_place.append((position, 0.0, 0, ""))
            case Retry(delivery, delay, keep_order, counts, reason):
                target = in_place if keep_order or delivery.message.key is None else requeued
                target.append((position, now + delay.total_seconds(), int(counts), reason))

    # Record the affected chains first, while the rows still have their keys
    chains_change = waiting or bool(in_place or requeued)
    if in_place:
        connection.execute(TOUCH_FROM, {"group": group, "positions": _json(row[0] for row in in_place)})
    if chains_change and (leaving := acked + [row[0] for row in requeued]):
        connection.execute(TOUCH, {"group": group, "positions": _json(leaving)})

    if acked:
        connection.execute(ACKNOWLEDGE, {"group": group, "positions": _json(acked)})
    if in_place:
        _update_returned(connection, RETURN_IN_PLACE, in_place, {"group": group, "now": now})
        release_later(connection, group)
    if requeued:
        _requeue(connection, group, requeued, now)

    if chains_change:
        promote_heads(connection, group)
    return owned, chains_change


def _requeue(connection: sqlite3.Connection, group: int, rows: Sequence[Returned], now: float) -> None:
    """Move messages to the end of the log for this group only, so that later messages of their keys can proceed."""
    (before,) = connection.execute(RESERVE_POSITIONS, {"group": group, "count": len(rows)}).fetchone()
    _update_returned(connection, REQUEUE, rows, {"group": group, "before": before, "now": now})


def _update_returned(
    connection: sqlite3.Connection, statement: str, rows: Sequence[Returned], values: dict[str, float]
) -> None:
    connection.execute(STAGE_RETURNED, {"rows": json.dumps(rows)})
    connection.execute(statement, values)
    connection.execute("DELETE FROM returned")


def _json(positions: Iterable[int]) -> str:
    return json.dumps(list(positions))
