"""Lua scripts for the Redis server, which runs no other command during a script (Redis documentation, "Scripting").
The comment at the top of each script says what it takes and returns.
"""

from __future__ import annotations

from hashlib import sha1
from importlib.resources import files

__all__ = ["Script", "script"]


class Script:
    """A Lua script.  text: its source.  digest: the name by which a server remembers the script after running it."""

    __slots__ = ("digest", "name", "text")

    def __init__(self, name: str, text: str) -> None:
        self.name, self.text = name, text
        self.digest = sha1(text.encode(), usedforsecurity=False).hexdigest()

    def __repr__(self) -> str:
        return f"<Script {self.name}>"


def script(name: str) -> Script:
    """Read a Lua script.  name: the name of its file without `.lua`."""
    return Script(name, files(__name__).joinpath(f"{name}.lua").read_text())
