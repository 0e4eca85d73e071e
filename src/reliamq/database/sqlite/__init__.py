"""Makes SQLite behave like a server: writers wait for each other, and commits are durable."""
