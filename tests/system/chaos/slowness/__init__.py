"""Cells in which a server is slow, with 30 topics, the production profile and default settings."""
