"""Finds what earlier deployments have left behind, and the declarations that have no effect."""
