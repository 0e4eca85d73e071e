"""Describes the topics of an application as an AsyncAPI 3 document, and tells which changes break consumers."""

from reliamq.asyncapi.changes import breaking_changes as breaking_changes
from reliamq.asyncapi.document import document_of as document_of
