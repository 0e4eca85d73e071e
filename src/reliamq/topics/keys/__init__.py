"""Describes a topic's key function, so that services can compare their keys."""
