"""Run with: uvicorn api:app"""

import logging
import time
from typing import Annotated

import accounts
import fairlock
import fastapi
import psycopg

app = fastapi.FastAPI()
client = fairlock.AsyncClient()


async def lock_account(account: int):
    async with client.lock(f"account:{account}", wait=30, raise_on_lost=False) as lock:
        yield lock


def get_db():
    with psycopg.connect() as db:  # Commits after the response, when the lock is already released.
        yield db


@app.post("/accounts/{account}/deposit")
def deposit(
    account: int,
    amount: Annotated[int, fastapi.Body(embed=True)],
    # The lock comes first, so that waiters do not hold database connections.
    lock: Annotated[fairlock.AsyncLock, fastapi.Depends(lock_account, scope="function")],
    db: Annotated[psycopg.Connection, fastapi.Depends(get_db)],
):
    balance = accounts.read_balance(db, account, lock.token) + amount
    time.sleep(0.02)  # Slow work, such as a fraud check.
    db.execute("INSERT INTO deposits (account, amount) VALUES (%s, %s)", (account, amount))
    accounts.commit_balance(db, account, lock.token, balance)  # Commit here, not in get_db.
    return {"balance": balance}


@app.exception_handler(fairlock.WaitTimeout)
@app.exception_handler(fairlock.ConnectionFailed)
@app.exception_handler(fairlock.ClientClosed)
@app.exception_handler(fairlock.StaleToken)
async def try_again(request, error):
    logging.warning("%s", error)
    return fastapi.Response("try again later", 503, {"Retry-After": "1"})
