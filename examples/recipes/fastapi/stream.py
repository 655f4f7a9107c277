"""Run with: uvicorn stream:app"""

import time

import fairlock
import fastapi
from fastapi.responses import StreamingResponse

app = fastapi.FastAPI()
client = fairlock.AsyncClient()


def generate_words():
    for number in range(1000):
        yield f"word {number}\n"
        time.sleep(0.1)


async def lock_chat(chat: int):
    async with client.lock(f"chat:{chat}", wait=5):
        yield


@app.get("/chats/{chat}/reply", dependencies=[fastapi.Depends(lock_chat)])
def reply():
    return StreamingResponse(generate_words())
