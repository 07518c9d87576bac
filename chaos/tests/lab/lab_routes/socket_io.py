"""A Socket.IO server, or with a URL its clients. They begin with long polling, which needs one task for each."""

import asyncio
import os
import sys

import aiohttp.web
import socketio


def serve():
    server = socketio.AsyncServer()
    server.on("who", lambda _: os.environ["RIALTO_TASK"])
    app = aiohttp.web.Application()
    server.attach(app)
    aiohttp.web.run_app(app, port=8000, shutdown_timeout=0)


async def ask(url):
    for _ in range(20):
        client = socketio.AsyncClient(reconnection=False, handle_sigint=False)
        await client.connect(url, wait_timeout=30)
        print(await client.call("who"), client.transport(), flush=True)
        await client.disconnect()


if len(sys.argv) > 1:
    asyncio.run(ask(sys.argv[1]))
else:
    serve()
