"""Opens the application's databases and the stores for leases, locks, pauses and rate limits."""
