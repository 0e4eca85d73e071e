"""Identifies a consumer group. Its name is unique only within a topic."""

__all__ = ["SAGA_PREFIX", "GroupKey"]

GroupKey = tuple[str, str]
"""The name of a topic, and the name of one of its consumer groups."""

SAGA_PREFIX = "saga."
"""The start of the name of a saga's group, and of the topic of its timeouts."""
