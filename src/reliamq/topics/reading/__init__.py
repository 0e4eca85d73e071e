"""Converts received messages to models."""
