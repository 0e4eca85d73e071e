"""The backend for PostgreSQL as the broker.  `reliamq_postgresql.tables` has its tables."""
