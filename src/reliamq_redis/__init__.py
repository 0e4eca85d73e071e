"""The Redis Streams backend, for Redis 6.2 and later and for Valkey."""
