"""Moves topics from `previous_broker` to `broker`, or to more partitions, while they are in use."""
