"""Creates the tables for delayed messages and for schedules."""

from django.db import migrations

from reliamq.django.tables import CreateMissingTables


class Migration(migrations.Migration):
    dependencies = (("reliamq", "0001_initial"),)
    operations = (CreateMissingTables(),)
