from django.db import models


class Order(models.Model):
    charged = models.BooleanField(default=False)
    mailed = models.BooleanField(default=False)


class Outbox(models.Model):
    aggregatetype = models.TextField()
    aggregateid = models.TextField()
    payload = models.TextField()
    created_at = models.DateTimeField(auto_now_add=True)
