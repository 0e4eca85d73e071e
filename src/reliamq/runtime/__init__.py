"""Tasks, time and text utilities for every layer."""
