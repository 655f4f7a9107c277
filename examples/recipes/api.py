"""Run with: uvicorn api:app"""

import logging
import time
from collections.abc import AsyncIterator
from typing import Annotated

import fairlock
import fastapi

app = fastapi.FastAPI()
client = fairlock.AsyncClient()


async def lock_account(account: int) -> AsyncIterator[fairlock.AsyncLock]:
    async with client.lock(f"account:{account}", wait=30) as lock:
        yield lock


# With scope="function", the block ends before the response is sent, so a loss fails the request.
AccountLock = Annotated[fairlock.AsyncLock, fastapi.Depends(lock_account, scope="function")]


@app.post("/accounts/{account}/deposit")
def deposit(lock: AccountLock):
    time.sleep(0.02)  # Blocking work, fenced with lock.token.
    return {"token": str(lock.token)}


@app.exception_handler(fairlock.WaitTimeout)
@app.exception_handler(fairlock.ConnectionFailed)
async def not_acquired(request, error):
    logging.warning("%s", error)
    return fastapi.Response("try again later", 503, {"Retry-After": "1"})
