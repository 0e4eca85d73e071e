"""Consumes one topic as a member of a consumer group."""
