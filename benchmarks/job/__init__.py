"""The main job: an order and its message in one transaction, then the order's effect in another.

`comparison` lets the contestants take turns, `turn` measures one turn, and `implementations` has the job as it is
written with each library.
"""
