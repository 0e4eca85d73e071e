"""The application under test. It uses only the public API, and runs through the `reliamq` command."""
