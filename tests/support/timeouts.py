"""Timeouts whose only purpose is to end a test that hangs."""

PROGRAM_TIMEOUT_SECONDS = 300
"""How long a test waits for a program to exit. It is half of pytest's `timeout`, so the error names the program."""

TIMEOUT_SECONDS = 90.0
"""How long a test waits for a condition or a reply."""
