"""Declares topics and groups, and deletes groups and the messages that every group has finished."""
