"""Checks the live configuration of the servers and topics for settings that can lose messages."""
