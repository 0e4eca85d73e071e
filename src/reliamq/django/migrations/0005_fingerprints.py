"""Adds the column by which the inbox recognizes a reused message id."""

from django.db import migrations

from reliamq.django.tables import AddFingerprintColumn


class Migration(migrations.Migration):
    dependencies = (("reliamq", "0004_sagas"),)
    operations = (AddFingerprintColumn(),)
