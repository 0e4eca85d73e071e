"""The test harness, which runs an application with a broker, a database and a clock that belong to one test.

The publisher, the relay and the worker are the production ones. The harness sits between them and the broker, and
tracks pending messages in a ledger. It therefore knows when all work is done, and never has to sleep and guess.
"""

from reliamq.testing.staging.opening import fixture as fixture, run as run
from reliamq.testing.staging.stage import Stage as Stage
