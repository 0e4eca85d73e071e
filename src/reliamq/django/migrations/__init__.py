"""The migrations of the app `reliamq.django`."""
