"""The main job: an order and its message in one transaction, then the order's effect in another.

`comparison` lets the `contestants` take `turns`. For each turn, `deployment` starts a producer, a relay and a worker
from one of the `implementations`. The producer runs the `phases` of the load, and `observer` measures them from
outside. `tuning` chooses the peers' concurrency, and `sections` writes the results.
"""
