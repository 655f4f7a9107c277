"""An update without fencing, and the check for late commits. Run with: uvicorn bonus:app"""

from typing import Annotated

import fairlock.sqlalchemy
from api_models import Account
from fastapi import Depends, FastAPI
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

app = FastAPI()
client = fairlock.AsyncClient()
engine = create_async_engine("postgresql+psycopg://")
fairlock.sqlalchemy.warn_on_late_commit(engine)


async def get_session():
    async with AsyncSession(engine) as session:
        yield session
        await session.commit()  # This runs after the handler, too late for its lock.


@app.post("/accounts/{account}/bonus")
async def add_bonus(account: int, session: Annotated[AsyncSession, Depends(get_session)]):
    await session.commit()  # Ends an earlier query's snapshot, and expires the loaded objects.
    async with client.lock(f"account:{account}", wait=30):
        (await session.get_one(Account, account)).balance += 10
        await session.commit()  # The next holder must read the new balance.
