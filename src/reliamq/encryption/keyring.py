"""The `Keyring` class, which a topic takes as `encryption=`."""

from __future__ import annotations

import inspect
import os
import re
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Self, get_args

from reliamq.encryption.keys import KeyCache, entries_of, read_file, read_variable
from reliamq.encryption.transform import Encryption, Plaintext
from reliamq.spi import ConfigurationError
from reliamq.topics import Topic

__all__ = ["Keyring"]

VARIABLE_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
KEY_IN_TEXT = re.compile(r":\s*[A-Za-z0-9+/_-]{43}=?\s*(,|$)", re.MULTILINE)


class Keyring:
    """The keys with which the bodies of a topic are encrypted. The first key encrypts, and all keys decrypt.

    A key is 32 random bytes, or their Base64 as text. Its id is 1 to 32 letters, digits, `.`, `_` and `-`, and is
    stored in clear with each message. Several topics may share a keyring.

    Args:
        keys: The keys by id, or a plain function that returns them. The function is not called until the keys are
            needed, so never in a relay. It is called again, in a thread, when a message has an unknown key.
        plaintext: Lets a running topic change over. With `"reject"`, an unencrypted message becomes a dead letter.
            With `"accept"`, it is handled. `"publish"` accepts it too, and does not yet encrypt new messages.

    Raises:
        ConfigurationError: An argument is invalid.
    """

    def __init__(
        self,
        keys: Mapping[str, bytes | str] | Callable[[], Mapping[str, bytes | str]],
        *,
        plaintext: Plaintext = "reject",
    ) -> None:
        if plaintext not in get_args(Plaintext):
            raise ConfigurationError(f"Keyring: plaintext must be one of {get_args(Plaintext)}")
        self._plaintext = plaintext

        if isinstance(keys, Mapping):
            self._keys = KeyCache("the Keyring's dict", partial(entries_of, dict(keys)))
            self.load()
        elif callable(keys) and not inspect.iscoroutinefunction(keys):
            name = getattr(keys, "__qualname__", type(keys).__name__)
            self._keys = KeyCache(f"the function {name}", partial(entries_of, keys))
        else:
            raise ConfigurationError(
                "Keyring: keys must be a dict such as {'2026a': key}, or a plain def that returns one, "
                f"not {type(keys).__name__}"
            )

    @classmethod
    def from_env(cls, name: str, *, plaintext: Plaintext = "reject") -> Self:
        """Return a keyring that reads an environment variable when the keys are first needed.

        Args:
            name: The name of the variable. Its value is `id:key`, or several of those with commas between them.
            plaintext: See `Keyring`.
        """
        if not (isinstance(name, str) and VARIABLE_NAME.fullmatch(name)):
            raise ConfigurationError("Keyring.from_env takes the name of an environment variable, not its value")
        return cls._with_keys(KeyCache(f"the environment variable {name}", partial(read_variable, name)), plaintext)

    @classmethod
    def from_file(cls, path: str | os.PathLike[str], *, plaintext: Plaintext = "reject") -> Self:
        """Return a keyring that reads a file when the keys are first needed, and again if a message's key is unknown.

        Args:
            path: The file, which has one `id:key` on each line. `#` starts a comment.
            plaintext: See `Keyring`.
        """
        if not isinstance(path, str | os.PathLike) or KEY_IN_TEXT.search(str(path)):
            raise ConfigurationError("Keyring.from_file takes the path of a file, not its content")

        file = Path(path).absolute()
        return cls._with_keys(KeyCache(f"the file {file}", partial(read_file, file)), plaintext)

    @classmethod
    def _with_keys(cls, keys: KeyCache, plaintext: Plaintext) -> Self:
        keyring = cls(dict, plaintext=plaintext)
        keyring._keys = keys
        return keyring

    def __repr__(self) -> str:
        return f"<Keyring from {self._keys.source}>"

    def load(self) -> None:
        """Read the keys now, so that a publisher without them fails at startup and not at its first message.

        A worker does this by itself.

        Raises:
            ConfigurationError: The keys are missing or invalid.
        """
        self._keys.load()

    def _attach_encryption(self, topic: Topic[Any]) -> None:
        topic.codec.add_transform(Encryption(topic.name, self._keys, self._plaintext))
        topic.sensitive = True
