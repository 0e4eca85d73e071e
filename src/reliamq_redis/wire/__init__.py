"""Connections to Redis, the encoding of stream entries, and error translation."""
