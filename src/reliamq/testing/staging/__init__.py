"""Runs an application for a test, with a broker, a database and a clock of the test's own.

The application's publisher and worker are the real ones.  The stage stands between them and the broker, and notes in a
ledger what is unfinished.  So it knows when everything is done, and never has to guess by sleeping.
"""

from reliamq.testing.staging.opening import fixture as fixture, run as run
from reliamq.testing.staging.stage import Stage as Stage
