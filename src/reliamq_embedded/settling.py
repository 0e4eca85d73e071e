"""Records that handlers started, renews leases and ends deliveries, but only for the member that still has them.

A receipt is a message's position in the group's order, and the number of the claim that delivered it.  If the message
was delivered again since, its claim has a higher number, and the old receipt changes nothing (C12).
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Iterable, Sequence

from reliamq.spi import Ack, Release, Retry, Settlement
from reliamq_embedded.chains import put_in_order, release_later
from reliamq_embedded.rows import BEHIND

__all__ = ["BEGIN", "EXTEND", "Receipt", "keep", "settle"]

Receipt = tuple[int, int]
Returned = tuple[int, float, int, str]  # position, due at, failures to add, reason

OWNED = """
SELECT json_group_array(json_array(d.position, d.claim)),
  EXISTS (SELECT 1 FROM delivery WHERE group_id = :group AND state = 0)
FROM json_each(:receipts) r CROSS JOIN delivery d
ON d.group_id = :group AND d.position = json_extract(r.value, '$[0]') AND d.claim = json_extract(r.value, '$[1]')"""

TOUCH_FROM = """
INSERT INTO touched SELECT chain, min(position) FROM delivery
WHERE group_id = :group AND position IN (SELECT value FROM json_each(:positions)) AND +chain IS NOT NULL
GROUP BY chain"""

TOUCH = """
INSERT OR IGNORE INTO touched SELECT DISTINCT chain, NULL FROM delivery
WHERE group_id = :group AND position IN (SELECT value FROM json_each(:positions)) AND +chain IS NOT NULL"""

FINISH = "DELETE FROM delivery WHERE group_id = :group AND position IN (SELECT value FROM json_each(:positions))"

NOTE_RETURNED = """
INSERT INTO returned SELECT json_extract(value, '$[0]'), key, json_extract(value, '$[1]'), json_extract(value, '$[2]'),
  json_extract(value, '$[3]')
FROM json_each(:rows)"""

GIVE_BACK = """
UPDATE delivery SET state = iif(chain IS NULL, 1, 0), owner = CAST(:now AS INTEGER), claim = 0, begun = 0,
  due_at = r.due_at, failures = failures + r.counts, reason = r.reason
FROM returned r
WHERE delivery.group_id = :group AND delivery.position = r.position
AND delivery.position IN (SELECT position FROM returned)"""

RESERVE = """
UPDATE topic SET last = last + :count WHERE id = (SELECT topic_id FROM group_ WHERE id = :group)
RETURNING last - :count"""

GIVE_WAY = f"""
UPDATE delivery SET state = {BEHIND}, chain = NULL, owner = CAST(:now AS INTEGER), claim = 0, begun = 0,
  due_at = r.due_at, failures = failures + r.counts, reason = r.reason, position = :before + 1 + r.place
FROM returned r
WHERE delivery.group_id = :group AND delivery.position = r.position
AND delivery.position IN (SELECT position FROM returned)"""

BEGIN = """
UPDATE delivery SET begun = 1
WHERE group_id = :group AND position IN (SELECT value FROM json_each(:positions))"""

EXTEND = """
UPDATE delivery SET due_at = :until
WHERE group_id = :group AND position IN (SELECT value FROM json_each(:positions))"""


def _owned(connection: sqlite3.Connection, group: int, receipts: Sequence[Receipt]) -> tuple[set[Receipt], bool]:
    """Return the receipts that are still valid, and whether the group has messages that wait for earlier ones."""
    found, waiting = connection.execute(OWNED, {"group": group, "receipts": json.dumps(receipts)}).fetchone()
    return {(position, claim) for position, claim in json.loads(found)}, bool(waiting)


def keep(
    connection: sqlite3.Connection, change: str, group: int, receipts: Sequence[Receipt], until: float
) -> set[Receipt]:
    """Record that handlers started (C4), or renew leases (C7), and return the receipts that are still valid.

    change: the SQL for starts (`BEGIN`) or renewals (`EXTEND`).  until: when the leases end, in seconds since 1970.
    """
    owned, _ = _owned(connection, group, receipts)
    connection.execute(change, {"group": group, "until": until, "positions": _json(position for position, _ in owned)})
    return owned


def settle(
    connection: sqlite3.Connection, group: int, settlements: Sequence[tuple[Receipt, Settlement]], now: float
) -> tuple[set[Receipt], bool]:
    """End deliveries as their settlements say.

    Returns the receipts that were still valid, and whether this may have made messages available, now or for later.
    """
    owned, waiting = _owned(connection, group, [receipt for receipt, _ in settlements])
    acked: list[int] = []
    back: list[Returned] = []
    away: list[Returned] = []
    unsettled = set(owned)
    for receipt, settlement in settlements:
        if receipt not in unsettled:
            continue
        unsettled.remove(receipt)  # of two settlements in one batch the first counts
        position, _ = receipt
        match settlement:
            case Ack():
                acked.append(position)
            case Release():
                back.append((position, 0.0, 0, ""))
            case Retry(delivery, delay, keep_order, counts, reason):
                place = back if keep_order or delivery.message.key is None else away
                place.append((position, now + delay.total_seconds(), int(counts), reason))
    touching = waiting or bool(back or away)
    if back:
        connection.execute(TOUCH_FROM, {"group": group, "positions": _json(row[0] for row in back)})
    if touching and (ended := acked + [row[0] for row in away]):
        connection.execute(TOUCH, {"group": group, "positions": _json(ended)})
    if acked:
        connection.execute(FINISH, {"group": group, "positions": _json(acked)})
    if back:
        _return(connection, GIVE_BACK, back, {"group": group, "now": now})
        release_later(connection, group)
    if away:
        _give_way(connection, group, away, now)
    if touching:
        put_in_order(connection, group)
    return owned, touching


def _give_way(connection: sqlite3.Connection, group: int, away: Sequence[Returned], now: float) -> None:
    """Move messages behind all others of the topic, for this group only, so that their keys go on without them."""
    (before,) = connection.execute(RESERVE, {"group": group, "count": len(away)}).fetchone()
    _return(connection, GIVE_WAY, away, {"group": group, "before": before, "now": now})


def _return(connection: sqlite3.Connection, change: str, rows: Sequence[Returned], values: dict[str, float]) -> None:
    connection.execute(NOTE_RETURNED, {"rows": json.dumps(rows)})
    connection.execute(change, values)
    connection.execute("DELETE FROM returned")


def _json(positions: Iterable[int]) -> str:
    return json.dumps(list(positions))
