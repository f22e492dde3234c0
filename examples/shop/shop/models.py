from django.db import models


class Order(models.Model):
    number = models.IntegerField(primary_key=True)
    article = models.TextField()
    paid = models.IntegerField(null=True)
    task_id = models.TextField(default="")
