"""Reads functions whose annotations may have a name that is imported only for type checkers.

From Python 3.14 on, such a name needs no quotes, and `inspect` raises NameError for it by default.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from typing import Any

if sys.version_info >= (3, 14):
    from annotationlib import Format

    _OPTIONS: dict[str, Any] = {"annotation_format": Format.FORWARDREF}
else:
    _OPTIONS: dict[str, Any] = {}

__all__ = ["signature_of"]


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Like `inspect.signature`, but an undefined name in an annotation becomes a `ForwardRef`."""
    return inspect.signature(function, **_OPTIONS)
