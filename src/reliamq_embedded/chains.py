"""Keeps the messages of each key in order (C3).

A chain is the unacknowledged messages of one key that a group has read from the topic's log. Its first messages are
leased to one consumer, and the rest wait; no other consumer gets any of them meanwhile. `schema.sql` explains the
numeric states. After changing a chain, insert its key into the temporary table `touched` and call `promote_heads`.
"""

from __future__ import annotations

import sqlite3

__all__ = [
    "correct_retries",
    "promote_heads",
    "recover_expired",
    "rejoin_due_retries",
    "release_later",
    "release_owner",
]

# `touched.first` is the first position whose lease has ended. The chain's later leases must end too.
TOUCH_EXPIRED = """
    INSERT INTO touched
    SELECT chain, min(position)
    FROM delivery
    WHERE group_id = :group AND state = 2 AND due_at <= :now AND chain IS NOT NULL
    GROUP BY chain
"""

SET_LEASE_EXPIRED = """
    handed_out = 1,
    crashes = crashes + begun,
    begun = 0,
    owner = 0,
    claim = 0,
    due_at = 0,
    state = iif(chain IS NULL, 1, 0)
"""

RECOVER = f"UPDATE delivery SET {SET_LEASE_EXPIRED} WHERE group_id = :group AND state = 2 AND due_at <= :now"

IS_LATER_LEASE = """
    group_id = :group AND position IN (
        SELECT d.position
        FROM touched t
        CROSS JOIN delivery d
            ON d.group_id = :group AND d.chain = t.chain AND d.state = 2 AND d.position > t.first
    )
"""

RECOVER_LATER = f"UPDATE delivery SET {SET_LEASE_EXPIRED} WHERE {IS_LATER_LEASE}"

RELEASE_LATER = f"UPDATE delivery SET state = 0, owner = 0, claim = 0, begun = 0, due_at = 0 WHERE {IS_LATER_LEASE}"

TOUCH_OWNED = """
    INSERT INTO touched
    SELECT DISTINCT chain, NULL
    FROM delivery INDEXED BY delivery_due
    WHERE group_id = :group AND state = 2 AND owner = :owner
        AND (:claim IS NULL OR claim = :claim)
        AND chain IS NOT NULL
"""

RELEASE_OWNED = """
    UPDATE delivery INDEXED BY delivery_due
    SET state = iif(chain IS NULL, 1, 0), owner = 0, claim = 0, begun = 0, due_at = 0
    WHERE group_id = :group AND state = 2 AND owner = :owner
        AND (:claim IS NULL OR claim = :claim)
"""

MARK_CURSOR_PASSED = """
    UPDATE delivery INDEXED BY delivery_behind
    SET state = 3
    WHERE group_id = :group AND state = 4 AND position <= :cursor
"""

TOUCH_DUE = """
    INSERT INTO touched
    SELECT DISTINCT m.key, NULL
    FROM delivery d
    JOIN message m ON m.seq = d.seq
    WHERE d.group_id = :group AND d.state = 3 AND d.due_at <= :now AND m.key IS NOT NULL
"""

REJOIN_DUE = """
    UPDATE delivery
    SET chain = m.key, state = iif(m.key IS NULL, 1, 0), due_at = 0
    FROM message m
    WHERE m.seq = delivery.seq AND delivery.group_id = :group AND delivery.state = 3 AND delivery.due_at <= :now
"""

# For a retry, `owner` is the time at which it was scheduled. If that is in the future, the clock has stepped back.
CORRECT_RETRIES = """
    UPDATE delivery
    SET due_at = due_at - owner + :now, owner = CAST(:now AS INTEGER)
    WHERE group_id = :group AND state IN (0, 1, 3, 4) AND due_at > :now AND owner > :now
"""

# In a chain without a lease, only the first message is ready. In a chain with a lease, none is.
DEMOTE_FORMER_HEADS = """
    UPDATE delivery
    SET state = 0
    WHERE group_id = :group AND position IN (
        SELECT r.position
        FROM touched t
        CROSS JOIN delivery r ON r.group_id = :group AND r.chain = t.chain AND r.state = 1
        WHERE EXISTS (
            SELECT 1 FROM delivery d
            WHERE d.group_id = :group AND d.chain = t.chain AND d.state = 2
        ) OR EXISTS (
            SELECT 1 FROM delivery d
            WHERE d.group_id = :group AND d.chain = t.chain AND d.state = 0 AND d.position < r.position
        )
    )
"""

PROMOTE_HEADS = """
    UPDATE delivery
    SET state = 1
    WHERE group_id = :group AND position IN (
        SELECT (
            SELECT d.position
            FROM delivery d
            WHERE d.group_id = :group AND d.chain = t.chain AND d.state = 0
            ORDER BY d.position
            LIMIT 1
        )
        FROM touched t
        WHERE NOT EXISTS (
            SELECT 1 FROM delivery d
            WHERE d.group_id = :group AND d.chain = t.chain AND d.state IN (1, 2)
        )
    )
"""


def promote_heads(connection: sqlite3.Connection, group: int) -> None:
    """Make the first message of each chain in `touched` ready, unless the chain is leased. Then empty `touched`."""
    values = {"group": group}
    connection.execute(DEMOTE_FORMER_HEADS, values)
    connection.execute(PROMOTE_HEADS, values)
    connection.execute("DELETE FROM touched")


def recover_expired(connection: sqlite3.Connection, group: int, now: float) -> None:
    """End the expired leases (C2), and the leases of later messages with the same keys."""
    values = {"group": group, "now": now}
    connection.execute(TOUCH_EXPIRED, values)

    # This counts a crash for each message whose handler had recorded its start (C4)
    connection.execute(RECOVER, values)
    connection.execute(RECOVER_LATER, values)
    promote_heads(connection, group)


def release_later(connection: sqlite3.Connection, group: int) -> None:
    """Release the leased messages that follow a returned message in its chain, without counting an attempt (C3)."""
    connection.execute(RELEASE_LATER, {"group": group})


def release_owner(connection: sqlite3.Connection, group: int, owner: int, claim: int | None = None) -> None:
    """Release a consumer's deliveries (C8): all of them, or only those of one `claim`."""
    values = {"group": group, "owner": owner, "claim": claim}
    connection.execute(TOUCH_OWNED, values)
    connection.execute(RELEASE_OWNED, values)
    promote_heads(connection, group)


def correct_retries(connection: sqlite3.Connection, group: int, now: float) -> None:
    """Keep retry delays from growing after the clock has stepped back (C6)."""
    connection.execute(CORRECT_RETRIES, {"group": group, "now": now})


def rejoin_due_retries(connection: sqlite3.Connection, group: int, cursor: int, now: float) -> None:
    """Put the non-blocking retries that are due back into their chains (C6)."""
    values = {"group": group, "cursor": cursor, "now": now}

    # Each retry has a new position in the log, which the group's cursor must have reached
    connection.execute(MARK_CURSOR_PASSED, values)
    connection.execute(TOUCH_DUE, values)
    connection.execute(REJOIN_DUE, values)
    promote_heads(connection, group)
