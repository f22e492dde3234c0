from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True
    operations = (
        migrations.CreateModel(
            "Order",
            [
                ("number", models.IntegerField(primary_key=True, serialize=False)),
                ("article", models.TextField()),
                ("paid", models.IntegerField(null=True)),
                ("task_id", models.TextField(default="")),
            ],
        ),
    )
