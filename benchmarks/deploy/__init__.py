"""Restarts and rolling deploys of a service with light traffic on many topics, beside the last release."""
