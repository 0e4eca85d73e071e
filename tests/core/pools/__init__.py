"""The connection pools of handlers and transactions."""
