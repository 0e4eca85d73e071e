"""Declares topics and groups, and deletes messages that every group has finished."""
