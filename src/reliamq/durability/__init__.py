"""The second contract: a confirmed message stays stored until every consumer group has finished it.

- `verification` declares the topics at startup, and refuses a broker that is less durable than required (S1, S3).
- `audit` checks the live settings of the broker and the database (S2).
- `checkpoints` detects that either of them has lost data nevertheless (S5).
"""
