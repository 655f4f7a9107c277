"""Django's models for accounts.sql."""

from django.db import models


class Account(models.Model):
    balance = models.BigIntegerField(default=0)

    class Meta:
        app_label = "bank"
        db_table = "accounts"


class Deposit(models.Model):
    account = models.BigIntegerField()
    amount = models.BigIntegerField()

    class Meta:
        app_label = "bank"
        db_table = "deposits"
