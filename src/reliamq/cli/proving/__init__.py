"""The crash test behind `reliamq prove`: it sends orders through reliamq, kills processes, and checks every message.

To show that the check can fail, `--break` violates one delivery rule on purpose, and the prover must detect the result.
"""
