"""Keeps the import path that backends of version 0.4 use. This is not part of the public API."""

from reliamq.runtime.combiner import Combiner

__all__ = ["Combiner"]
