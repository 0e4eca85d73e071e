"""Commands, wire formats and outages with a real schema registry."""
