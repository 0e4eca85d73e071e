"""Keeps the messages of each key in order (C3).

A chain is all messages of one key that a group has read from its topic's log and has not finished.  One member gets the
first ones, and no other member gets any of the chain meanwhile.  The others wait.  `schema.sql` explains the states.
Callers write the keys that they change into the temporary table `touched`, and then call `put_in_order`.
"""

from __future__ import annotations

import sqlite3

__all__ = ["correct_retries", "join_due", "put_in_order", "recover_expired", "release_later", "release_owner"]

# `first`: leases of the chain behind this position end too, because the lease at this position did.
TOUCH_EXPIRED = """
INSERT INTO touched SELECT chain, min(position) FROM delivery
WHERE group_id = :group AND state = 2 AND due_at <= :now AND chain IS NOT NULL GROUP BY chain"""

COUNT_AS_LOST = """handed_out = 1, crashes = crashes + begun, begun = 0, owner = 0, claim = 0, due_at = 0,
  state = iif(chain IS NULL, 1, 0)"""

RECOVER = f"UPDATE delivery SET {COUNT_AS_LOST} WHERE group_id = :group AND state = 2 AND due_at <= :now"

LATER = """group_id = :group AND position IN (
  SELECT d.position FROM touched t CROSS JOIN delivery d
  ON d.group_id = :group AND d.chain = t.chain AND d.state = 2 AND d.position > t.first)"""

RECOVER_LATER = f"UPDATE delivery SET {COUNT_AS_LOST} WHERE {LATER}"

RELEASE_LATER = f"UPDATE delivery SET state = 0, owner = 0, claim = 0, begun = 0, due_at = 0 WHERE {LATER}"

TOUCH_OWNED = """
INSERT INTO touched SELECT DISTINCT chain, NULL FROM delivery INDEXED BY delivery_due
WHERE group_id = :group AND state = 2 AND owner = :owner AND (:claim IS NULL OR claim = :claim)
AND chain IS NOT NULL"""

RELEASE_OWNED = """
UPDATE delivery INDEXED BY delivery_due
SET state = iif(chain IS NULL, 1, 0), owner = 0, claim = 0, begun = 0, due_at = 0
WHERE group_id = :group AND state = 2 AND owner = :owner AND (:claim IS NULL OR claim = :claim)"""

CURSOR_PASSED = """
UPDATE delivery INDEXED BY delivery_behind SET state = 3
WHERE group_id = :group AND state = 4 AND position <= :cursor"""

TOUCH_DUE = """
INSERT INTO touched SELECT DISTINCT m.key, NULL FROM delivery d JOIN message m ON m.seq = d.seq
WHERE d.group_id = :group AND d.state = 3 AND d.due_at <= :now AND m.key IS NOT NULL"""

JOIN_DUE = """
UPDATE delivery SET chain = m.key, state = iif(m.key IS NULL, 1, 0), due_at = 0 FROM message m
WHERE m.seq = delivery.seq AND delivery.group_id = :group AND delivery.state = 3 AND delivery.due_at <= :now"""

# A message that was set aside in the future shows that the clock was set back since.
CORRECT_RETRIES = """
UPDATE delivery SET due_at = due_at - owner + :now, owner = CAST(:now AS INTEGER)
WHERE group_id = :group AND state IN (0, 1, 3, 4) AND due_at > :now AND owner > :now"""

# In a chain without a lease only the first message is ready; in a chain with a lease none is.
NO_LONGER_FIRST = """
UPDATE delivery SET state = 0 WHERE group_id = :group AND position IN (
  SELECT r.position FROM touched t CROSS JOIN delivery r ON r.group_id = :group AND r.chain = t.chain AND r.state = 1
  WHERE EXISTS (SELECT 1 FROM delivery d WHERE d.group_id = :group AND d.chain = t.chain AND d.state = 2)
  OR EXISTS (
    SELECT 1 FROM delivery d
    WHERE d.group_id = :group AND d.chain = t.chain AND d.state = 0 AND d.position < r.position))
"""

FIRST_IS_READY = """
UPDATE delivery SET state = 1 WHERE group_id = :group AND position IN (
  SELECT (
    SELECT d.position FROM delivery d
    WHERE d.group_id = :group AND d.chain = t.chain AND d.state = 0 ORDER BY d.position LIMIT 1)
  FROM touched t
  WHERE NOT EXISTS (SELECT 1 FROM delivery d WHERE d.group_id = :group AND d.chain = t.chain AND d.state IN (1, 2)))"""


def put_in_order(connection: sqlite3.Connection, group: int) -> None:
    """Make the first message of each key in `touched` ready, unless a member has one of the key.  Empty the table."""
    values = {"group": group}
    connection.execute(NO_LONGER_FIRST, values)
    connection.execute(FIRST_IS_READY, values)
    connection.execute("DELETE FROM touched")


def recover_expired(connection: sqlite3.Connection, group: int, now: float) -> None:
    """End the leases that were not renewed in time (C2), and those of later messages of the same keys."""
    values = {"group": group, "now": now}
    connection.execute(TOUCH_EXPIRED, values)
    # Each message of which a start was stored counts one more crash (C4)
    connection.execute(RECOVER, values)
    connection.execute(RECOVER_LATER, values)
    put_in_order(connection, group)


def release_later(connection: sqlite3.Connection, group: int) -> None:
    """When a member gave messages back, release its later ones of the same keys, without counting an attempt (C3)."""
    connection.execute(RELEASE_LATER, {"group": group})


def release_owner(connection: sqlite3.Connection, group: int, owner: int, claim: int | None = None) -> None:
    """Release the deliveries of a member (C8).  claim: only those that it got by the claim with this number."""
    values = {"group": group, "owner": owner, "claim": claim}
    connection.execute(TOUCH_OWNED, values)
    connection.execute(RELEASE_OWNED, values)
    put_in_order(connection, group)


def correct_retries(connection: sqlite3.Connection, group: int, now: float) -> None:
    """Keep the delays of retries from growing after the machine's clock was set back (C6)."""
    connection.execute(CORRECT_RETRIES, {"group": group, "now": now})


def join_due(connection: sqlite3.Connection, group: int, cursor: int, now: float) -> None:
    """When their delay is over, put messages that gave way into the order of their keys again (C6).

    cursor: how far the group has read the topic's log.
    """
    values = {"group": group, "cursor": cursor, "now": now}
    # They have new positions in the log, so the group must have read it up to there
    connection.execute(CURSOR_PASSED, values)
    connection.execute(TOUCH_DUE, values)
    connection.execute(JOIN_DUE, values)
    put_in_order(connection, group)
