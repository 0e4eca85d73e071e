"""Audits the live configuration of the broker and the database for unsafe settings (S2)."""

from reliamq.audit.database import audit_database as audit_database
from reliamq.audit.durability import audit_durability as audit_durability
