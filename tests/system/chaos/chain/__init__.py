"""A chain of three services that must recover from a data loss without an operator."""
