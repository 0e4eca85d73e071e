"""The backend for PostgreSQL as the broker.  :mod:`reliamq_postgresql.tables` has its tables."""
