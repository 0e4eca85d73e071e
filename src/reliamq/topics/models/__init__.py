"""Inspects the classes of messages, their schemas and their values."""
