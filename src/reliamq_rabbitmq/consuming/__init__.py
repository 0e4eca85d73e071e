"""Consumes and settles the messages of one topic, as one consumer of a consumer group."""
