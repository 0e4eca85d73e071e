"""Reads the expiry of a bearer token."""

from __future__ import annotations

import base64
import json

__all__ = ["expiry_of"]


def expiry_of(token: str) -> float | None:
    """Return the `exp` claim of a JSON Web Token, or None for any other token. The signature is not verified."""
    try:
        _, claims, _ = token.split(".")
        return float(json.loads(base64.urlsafe_b64decode(f"{claims}=="))["exp"])
    except ValueError, TypeError, KeyError, OverflowError:
        return None
