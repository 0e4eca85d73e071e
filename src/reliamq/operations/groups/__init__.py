"""Lists, removes, renames and backfills consumer groups, through the optional capabilities of their brokers."""
