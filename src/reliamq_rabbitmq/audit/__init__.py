"""Reads the settings of the live cluster, and reports those that can lose messages."""
