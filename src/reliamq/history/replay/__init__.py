"""Replays of sent rows and of dead letters, which must not repeat what a consumer group has settled."""
