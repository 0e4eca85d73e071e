"""Deletes expired sent rows, except those that a repair may still need."""
