"""Defines, names and creates reliamq's tables, and recognizes a database that must not be used."""
