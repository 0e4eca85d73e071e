"""Generates an AsyncAPI 3 document for an application, and detects changes that break consumers."""

from reliamq.asyncapi.changes import breaking_changes as breaking_changes
from reliamq.asyncapi.document import document_of as document_of
