"""Compares the sent rows of an outbox with what each consumer group has done, on demand or continuously."""
