"""Audits a live cluster for configurations that can lose messages."""
