"""Creates reliamq's tables unless they exist, and the unmanaged models behind the admin pages."""

from django.db import migrations, models

from reliamq.django.tables import CreateMissingTables


def page(name: str, *permissions: tuple[str, str]) -> migrations.CreateModel:
    options = {"abstract": False, "managed": False, "base_manager_name": "objects", "default_permissions": ("view",)}
    fields = [("id", models.CharField(max_length=200, primary_key=True, serialize=False))]
    return migrations.CreateModel(name, fields, options={**options, "permissions": permissions})


class Migration(migrations.Migration):
    initial = True
    operations = (
        CreateMissingTables(),
        page("ParkedRow", ("requeue_parkedrow", "Can requeue parked row"), ("drop_parkedrow", "Can drop parked row")),
        page(
            "DeadLetter", ("replay_deadletter", "Can replay dead letter"), ("drop_deadletter", "Can drop dead letter")
        ),
    )
