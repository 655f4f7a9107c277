"""Run with: uvicorn api:app"""

import asyncio
import logging
from typing import Annotated

import fairlock
import fastapi
from api_models import Account, Deposit
from fairlock.sqlalchemy import fenced
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

app = fastapi.FastAPI()
client = fairlock.AsyncClient()
engine = create_async_engine("postgresql+psycopg://")


@app.post("/accounts/{account}/deposit")
async def deposit(account: int, amount: Annotated[int, fastapi.Body(embed=True)]):
    async with (
        client.lock(f"account:{account}", wait=30, raise_on_lost=False) as lock,
        AsyncSession(engine) as session,
    ):
        async with fenced(session, lock):
            balance = (await session.get_one(Account, account)).balance + amount
        await asyncio.sleep(0.02)  # Slow work, which holds no database connection.
        async with fenced(session, lock):
            session.add(Deposit(account=account, amount=amount))
            (await session.get_one(Account, account)).balance = balance
    return {"balance": balance}


@app.exception_handler(fairlock.WaitTimeout)
@app.exception_handler(fairlock.ConnectionFailed)
@app.exception_handler(fairlock.ClientClosed)
@app.exception_handler(fairlock.StaleToken)
async def try_again(request, error):
    logging.warning("%s", error)
    return fastapi.Response("try again later", 503, {"Retry-After": "1"})
