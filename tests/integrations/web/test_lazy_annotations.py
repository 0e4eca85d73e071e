"""A name that is imported only for type checkers needs no quotes in an annotation."""

import subprocess
import sys

import pytest

from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS

pytestmark = pytest.mark.full

PROGRAM = """
import asyncio
from typing import TYPE_CHECKING, Annotated

import httpx
from fastapi import Depends, FastAPI
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker

from reliamq import ConfigurationError, Reliamq, Settings, outbox
from reliamq.fastapi import attach, session_of

if TYPE_CHECKING:
    from elsewhere import Hidden

class Order(BaseModel):
    number: int

class Client:
    pass

app = Reliamq(Settings(broker="memory://", database="sqlite:///app.db"))
app.use_sessions(async_sessionmaker())
orders = app.topic("orders", Order)
api = FastAPI()
attach(api, app, worker="here")
handled = asyncio.Event()

def current_user():
    return "ada"

{declarations}

@api.post("/")
async def place(session: Annotated[AsyncSession, session_of(AsyncSession)], user=Depends(current_user)):
    outbox.add(session, orders, Order(number=1))

@app.handler(orders, group="books", effects="transaction")
async def book(order: Order):
    handled.set()

async def main():
    async with api.router.lifespan_context(api), httpx.AsyncClient(transport=httpx.ASGITransport(api)) as client:
        (await client.post("http://test/")).raise_for_status()
        await handled.wait()

asyncio.run(main())
"""
DEPENDENCY = """
def load_user() -> Hidden: ...
def current_user(user: Annotated[Hidden, Depends(load_user)]) -> Hidden | None: ...
"""
CALLBACKS = """
@app.middleware
async def wrap(delivery: Hidden, call_next: Hidden):
    await call_next()

@app.on_dead_letter
def alert(record: Hidden): ...

@app.redact_errors
def redact(text: Hidden): ...

@orders.upcast(Order)
def upcast(body: Hidden) -> dict[str, Hidden]:
    return body

def create_client(options: Hidden | None = None) -> Hidden:
    return Client()

app.provide(Client, create_client)

@app.handler(orders, group="mail", effects="repeatable")
async def mail(order: Order, client: Client): ...

def needs_its_type(value: Hidden): ...

for register in (app.handler(orders, group="other", effects="lease"), app.every("0 * * * *"), app.on_connect):
    try:
        register(needs_its_type)
    except ConfigurationError as error:
        assert "Hidden" in str(error)
    else:
        raise AssertionError(register)
"""


@pytest.mark.parametrize("declarations", [DEPENDENCY, CALLBACKS], ids=["dependency", "callbacks"])
def test_an_annotation_that_reliamq_does_not_need_may_be_undefined(declarations, tmp_path):
    command = [sys.executable, "-c", PROGRAM.format(declarations=declarations)]

    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=PROGRAM_TIMEOUT_SECONDS)

    assert result.returncode == 0, result.stderr
    assert "NameError" not in result.stderr
