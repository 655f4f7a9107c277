"""A blocking and an async Django view, and their routes."""

import json
import logging
import time

import fairlock
from asgiref.sync import sync_to_async
from django.db import transaction
from django.http import HttpResponse, JsonResponse
from django.urls import path
from django.views.decorators.http import require_POST
from django_models import Account, Deposit
from fairlock.django import fenced

client, async_client = fairlock.Client(), fairlock.AsyncClient()


def add_deposit(lock, account, amount):
    with fenced("default", lock):
        row = Account.objects.using("default").get(id=account)  # Never a replica.
    time.sleep(0.02)  # Slow work, such as a fraud check.
    with fenced("default", lock):
        Deposit.objects.create(account=account, amount=amount)
        row.balance += amount
        row.save()
    return JsonResponse({"balance": row.balance})


def try_again(error):
    logging.warning("%s", error)  # No deposit was committed, so the request is safe to repeat.
    return HttpResponse("try again later", status=503, headers={"Retry-After": "1"})


@transaction.non_atomic_requests
@require_POST
def deposit(request, account):
    amount = json.loads(request.body)["amount"]
    try:
        with client.lock(f"account:{account}", wait=5, raise_on_lost=False) as lock:
            return add_deposit(lock, account, amount)
    except fairlock.Error as error:
        return try_again(error)


@transaction.non_atomic_requests
@require_POST
async def deposit_async(request, account):
    amount = json.loads(request.body)["amount"]
    try:
        async with async_client.lock(f"account:{account}", wait=5, raise_on_lost=False) as lock:
            return await sync_to_async(add_deposit)(lock, account, amount)
    except fairlock.Error as error:
        return try_again(error)


@require_POST
def add_bonus(request, account):
    # Wait for longer than another transaction can keep the key, which is 5 s.
    with client.lock(f"account:{account}", wait=10):
        row = Account.objects.using("default").get(id=account)
        row.balance += 10
        row.save()
    # With ATOMIC_REQUESTS, the key stays held until the request's transaction has committed.
    return JsonResponse({"balance": row.balance})


urlpatterns = [
    path("accounts/<int:account>/bonus", add_bonus),
    path("accounts/<int:account>/deposit", deposit),
    path("async/accounts/<int:account>/deposit", deposit_async),
]
