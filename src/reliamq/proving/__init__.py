"""The prover behind `reliamq prove`: it sends orders through reliamq, kills processes, and counts every message.

A check that cannot fail proves nothing.  So a rule can be broken on purpose, and the prover must notice it.
"""
