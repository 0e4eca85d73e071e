"""The main job, written with each library.

If a library promises at-least-once delivery, its handler inserts the order's number into `processed` in the transaction
of the effect, so that all contestants do the same job.
"""
