"""The fault-injection suite. `make chaos` runs it, and docs/chaos.md describes the method."""
