"""The released version beside today's: what it offered, what it stored, and both at work together."""
