"""The backend that uses PostgreSQL as the broker. Its tables are in `reliamq_postgresql.tables`."""
