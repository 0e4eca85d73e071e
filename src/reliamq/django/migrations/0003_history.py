"""Creates the tables for message history and reconciliation."""

from django.db import migrations

from reliamq.django.tables import CreateMissingTables


class Migration(migrations.Migration):
    dependencies = (("reliamq", "0002_later_and_schedules"),)
    operations = (CreateMissingTables(),)
