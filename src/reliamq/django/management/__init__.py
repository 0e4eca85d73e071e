"""Django's management package for the `reliamq.django` app."""
