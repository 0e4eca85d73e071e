"""Generates the reference from the code, and extends the build of the site."""
