"""The fault-injection suite. `make chaos` runs it, and docs/about/fault-injection.md describes the method."""
