"""A web application whose traces show its waits for locks. Run with: uvicorn telemetry:app"""

import asyncio
import time
from collections import Counter

import fairlock.opentelemetry
from fastapi import FastAPI

fairlock.opentelemetry.instrument()

app = FastAPI()  # Starts a span for each request, once the application has configured an SDK.
client = fairlock.Client()
visits = Counter()


@app.post("/blocking/{page}")
@client.lock(lambda page: f"visits:{page}", wait=30)
def visit(page: str):
    count = visits[page] + 1
    time.sleep(0.01)  # Stands for a round trip to a database.
    visits[page] = count
    return count


@app.post("/async/{page}")
@client.lock(lambda page: f"visits:{page}", wait=30)
async def visit_async(page: str):
    count = visits[page] + 1
    await asyncio.sleep(0.01)
    visits[page] = count
    return count
