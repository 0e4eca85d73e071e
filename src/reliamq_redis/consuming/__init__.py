"""Consumes a topic as one member of a consumer group. In identifiers, a share is a partition: one stream."""
