"""Creates the tables for sagas."""

from django.db import migrations

from reliamq.django.tables import CreateMissingTables


class Migration(migrations.Migration):
    dependencies = (("reliamq", "0003_history"),)
    operations = (CreateMissingTables(),)
