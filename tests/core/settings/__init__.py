"""Settings: sources, formats and masking."""
