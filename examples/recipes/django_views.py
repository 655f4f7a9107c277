"""A Django view that is safe with ATOMIC_REQUESTS, with its models and its route."""

import json
import logging
import time

import fairlock
from django.db import models, transaction
from django.http import HttpResponse, JsonResponse
from django.urls import path
from django.views.decorators.http import require_POST


class Account(models.Model):
    balance = models.BigIntegerField(default=0)
    token = models.BigIntegerField(default=0)

    class Meta:
        app_label = "bank"
        db_table = "accounts"


class Deposit(models.Model):
    account = models.BigIntegerField()
    amount = models.BigIntegerField()

    class Meta:
        app_label = "bank"
        db_table = "deposits"


client = fairlock.Client()


@transaction.non_atomic_requests  # ATOMIC_REQUESTS would commit after the release.
@require_POST
def deposit(request, account):
    amount = json.loads(request.body)["amount"]
    try:
        with client.lock(f"account:{account}", wait=5, raise_on_lost=False) as lock:
            return JsonResponse({"balance": add_deposit(account, amount, lock.token)})
    except fairlock.Error as error:  # No deposit was committed, so the request is safe to repeat.
        logging.warning("%s", error)
        return HttpResponse("try again later", status=503, headers={"Retry-After": "1"})


def add_deposit(account, amount, token):
    row = Account.objects.filter(id=account)
    if not row.filter(token__lte=token).update(token=token):
        raise fairlock.StaleToken(f"account {account} is missing or has a later holder")
    balance = row.get().balance + amount
    time.sleep(0.02)  # Slow work, such as a fraud check.
    with transaction.atomic(durable=True):  # Raises an error inside another transaction.
        Deposit.objects.create(account=account, amount=amount)
        if not row.filter(token=token).update(balance=balance):
            raise fairlock.StaleToken(f"account {account} has a later holder")
    return balance


urlpatterns = [path("accounts/<int:account>/deposit", deposit)]
