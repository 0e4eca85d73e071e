"""Encryption of message bodies."""
