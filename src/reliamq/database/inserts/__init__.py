"""The fast path that inserts a processed id or a message directly on psycopg."""
