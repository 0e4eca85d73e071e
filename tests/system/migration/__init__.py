"""Moves two running services between real brokers, and adds partitions to their topics."""
