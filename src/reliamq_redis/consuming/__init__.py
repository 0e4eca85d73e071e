"""Consumes a topic as one member of a consumer group. In identifiers, a partition is a partition: one stream."""
