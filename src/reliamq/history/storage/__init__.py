"""Reads the history tables and the inbox of a service, from its database or through its dashboard."""
