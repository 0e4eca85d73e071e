"""Writes the rows that history lookups and reconciliation read, in addition to the outbox and the inbox."""
