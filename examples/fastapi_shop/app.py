"""The web application. STREAMBUS_BROKERS selects the cluster, and STREAMBUS_PROFILE its login."""

import os
from contextlib import asynccontextmanager

from fastapi import FastAPI, HTTPException, Request
from jobs import RECEIPTS, pool

from streambus_client import AsyncProducer, Security
from streambus_client.errors import ClientError


@asynccontextmanager
async def lifespan(_app):
    brokers = os.environ.get("STREAMBUS_BROKERS", "127.0.0.1:9092")
    async with pool, AsyncProducer(brokers, security=Security.chosen()) as producer:
        yield {"producer": producer}


app = FastAPI(lifespan=lifespan)


@app.get("/orders/{number}")
async def get_order(number: int):
    async with pool.connection() as database:
        rows = await database.execute("select * from orders where id = %s", [number])
        if order := await rows.fetchone():
            return order
    raise HTTPException(404)


@app.put("/orders/{number}")
async def put_order(number: int):
    """The order and its job are committed together, even while the brokers are down."""
    async with pool.connection() as database:  # one transaction
        new = await database.execute(
            "insert into orders (id) values (%s) on conflict do nothing", [number]
        )
        if new.rowcount:
            await database.execute(
                "insert into outbox (aggregatetype, aggregateid, payload) values (%s, %s, %s)",
                ["charges", str(number), str(number)],
            )
    return await get_order(number)


@app.post("/orders/{number}/receipt", status_code=202)
async def send_receipt(number: int, request: Request):
    """This route changes no row, so it sends its job directly, and reports a failure."""
    await get_order(number)
    try:
        await request.state.producer.send(RECEIPTS, b"%d" % number, timeout=5)
    except ClientError as error:
        raise HTTPException(503, "try again later") from error
    return {}
