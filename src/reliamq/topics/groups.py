"""Identifies a consumer group. Its name is unique only within a topic."""

__all__ = ["GroupKey"]

GroupKey = tuple[str, str]
"""The name of a topic, and the name of one of its consumer groups."""
