"""The delay queue: retries with long delays wait in a separate topic, and return to their own topic when due."""
