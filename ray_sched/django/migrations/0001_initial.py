"""Creates the table of the outbox."""

from django.db import migrations, models


class Migration(migrations.Migration):  # type: ignore[misc]
    initial = True
    operations = (
        migrations.CreateModel(
            name="OutboxRow",
            fields=[
                ("id", models.CharField(max_length=64, primary_key=True, serialize=False)),
                ("job", models.TextField()),
            ],
            options={"db_table": "ray_sched_outbox", "default_permissions": ()},
        ),
    )
