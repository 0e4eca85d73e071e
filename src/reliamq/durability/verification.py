"""The former place of `reliamq.brokers.verification`."""

from reliamq.brokers.verification import (
    required_durability as required_durability,
    verify_durability as verify_durability,
)
