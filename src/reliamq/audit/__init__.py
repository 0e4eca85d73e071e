"""Finds live settings of the broker and the database that are unsafe (S2)."""

from reliamq.audit.database import audit_database as audit_database
from reliamq.audit.durability import audit_durability as audit_durability
