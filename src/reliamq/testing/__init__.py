"""Tests for people who write a backend, and backends that are broken on purpose to show that these tests can fail.

Needs pytest, which the extra ``reliamq[testing]`` installs.
"""

try:
    import pytest  # a missing one is said here, once
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        "reliamq.testing needs pytest; run: pip install 'reliamq[testing]'", name="pytest"
    ) from error

pytest.register_assert_rewrite(f"{__name__}.conformance", f"{__name__}.harness")  # so that failures show values
