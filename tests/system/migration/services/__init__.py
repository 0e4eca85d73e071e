"""Two services with their own databases. All their settings come from the environment.

    shop ──orders──► billing ──payments──► the shop's saga ──outcomes──► billing
    shop ──────────► activity ◄────────── billing          both services also consume it

Each service records what it sends and what it applies in the transaction that does so.
"""

import sys

from tests.support.load import RATE

if "pytest" not in sys.modules and not RATE:  # in pytest's own process, the change would reach other tests
    from reliamq.deployment.migration import barrier
    from reliamq.deployment.registry import watcher

    # Each move would otherwise wait two minutes. The release check and `reliamq prove` have the real lease
    vars(watcher)["EXTENDED_LEASE_SECONDS"] = 20.0
    vars(barrier)["EXTENDED_LEASE_SECONDS"] = 20.0
