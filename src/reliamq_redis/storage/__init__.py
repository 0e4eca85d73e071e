"""Declares topics and consumer groups, and trims acknowledged entries."""
