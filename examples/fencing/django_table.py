"""Declares the fence table for Django. Copy this into an app's models, and run makemigrations."""

from django.db import models


class FenceName(models.BinaryField):
    def db_type(self, connection):
        # MySQL cannot use Django's longblob as a primary key.
        return "varbinary(512)" if connection.vendor == "mysql" else super().db_type(connection)


class FairlockFence(models.Model):
    name = FenceName(primary_key=True)
    token = models.BigIntegerField()

    class Meta:
        db_table = "fairlock_fence"
