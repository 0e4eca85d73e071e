"""Encrypts the bodies of a topic: `app.topic(..., encryption=Keyring.from_env("ORDERS_KEYS"))`."""

from reliamq.spi import MissingExtra

try:
    import cryptography  # noqa: F401  # report a missing extra here, once
except ModuleNotFoundError as error:
    raise MissingExtra("encryption", error.name or "", "pip install 'reliamq[encryption]'") from error

from reliamq.encryption.keyring import Keyring as Keyring

__all__ = ["Keyring"]
