"""The migrations of the `reliamq.django` app."""
