"""Handlers and transactions on native connections of asyncpg and psycopg."""
