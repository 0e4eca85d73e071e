"""Sends messages again, in a repair, a replay or a backfill, without repeating what a group has settled."""
