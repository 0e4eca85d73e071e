"""Orders, and the accounts that pay for them."""

from django.db import models


class Order(models.Model):
    account = models.CharField(max_length=100)
    amount = models.IntegerField()


class Account(models.Model):
    name = models.CharField(max_length=100, primary_key=True)
    charged = models.IntegerField(default=0)
