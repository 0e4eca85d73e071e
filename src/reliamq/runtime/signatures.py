"""Reads functions whose annotations may have a name that is imported only for type checkers.

Such a name needs no quotes, and `inspect` raises NameError for it by default.
"""

from __future__ import annotations

import inspect
from annotationlib import Format
from collections.abc import Callable
from typing import Any

__all__ = ["signature_of"]


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Like `inspect.signature`, but an undefined name in an annotation becomes a `ForwardRef`."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)
