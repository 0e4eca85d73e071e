"""The base class of the sections of the settings."""

from __future__ import annotations

from typing import TYPE_CHECKING

from pydantic import BaseModel, ConfigDict, field_validator

from reliamq.parts.settings import refuse_boolean_as_number
from reliamq.settings.errors import translate_errors

__all__ = ["Section"]


class Section(BaseModel):
    """A section of the settings. It rejects unknown names, and its errors show no values."""

    model_config = ConfigDict(extra="forbid", frozen=True, hide_input_in_errors=True)
    _refuse_boolean_as_number = field_validator("*", mode="before")(classmethod(refuse_boolean_as_number))

    if not TYPE_CHECKING:  # type checkers derive a better signature from the fields

        def __init__(self, **values):
            with translate_errors(type(self), lambda: [("code", values)]):
                super().__init__(**values)
