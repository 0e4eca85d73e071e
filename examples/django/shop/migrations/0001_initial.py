"""Creates the tables of the shop."""

from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True
    operations = (
        migrations.CreateModel(
            "Order",
            [
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("account", models.CharField(max_length=100)),
                ("amount", models.IntegerField()),
            ],
        ),
        migrations.CreateModel(
            "Account",
            [
                ("name", models.CharField(max_length=100, primary_key=True, serialize=False)),
                ("charged", models.IntegerField(default=0)),
            ],
        ),
    )
