"""Continuous reconciliation: workers and relays take turns checking the messages that an outbox has sent."""
