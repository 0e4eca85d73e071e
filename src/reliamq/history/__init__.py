"""Message history and reconciliation: compares what outboxes have sent with what consumer groups have applied.

Importing this package does not load SQLAlchemy.
"""
