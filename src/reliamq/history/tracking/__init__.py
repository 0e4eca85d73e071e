"""Determines the state of a message in each consumer group, from the databases and the broker."""
