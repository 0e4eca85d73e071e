"""Lua scripts, which Redis runs atomically (Redis documentation, "Scripting").

The comment at the top of each script documents its keys, arguments and reply. Nothing stored depends on a script's
digest, and a server that has not cached a script is sent its source.
"""

from __future__ import annotations

from hashlib import sha1
from importlib.resources import files

__all__ = ["Script", "script"]


class Script:
    """A Lua script.

    Attributes:
        text: The source, for `EVAL`.
        digest: The SHA-1 of the source, for `EVALSHA`.
    """

    __slots__ = ("digest", "name", "text")

    def __init__(self, name: str, text: str) -> None:
        self.name = name
        self.text = text
        self.digest = sha1(text.encode(), usedforsecurity=False).hexdigest()

    def __repr__(self) -> str:
        return f"<Script {self.name}>"


def script(name: str) -> Script:
    """Load the script in the file `<name>.lua`."""
    return Script(name, files(__name__).joinpath(f"{name}.lua").read_text())
