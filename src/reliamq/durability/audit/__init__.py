"""Audits the live configuration of the broker and the database for unsafe settings (S2)."""

from reliamq.durability.audit.broker import audit_durability as audit_durability
from reliamq.durability.audit.database import audit_database as audit_database
