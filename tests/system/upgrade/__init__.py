"""Compatibility with the released versions: their interfaces, their stored data, and rolling upgrades."""
