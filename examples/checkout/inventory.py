"""The shop's warehouse: ordinary transactional handlers, which carry out the saga's commands."""

from messages import Release, Reserve, Reserved, Ship, SoldOut
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column
from topics import stock, warehouse

from reliamq import Router, outbox


class Base(DeclarativeBase):
    """The shop's tables."""


class Article(Base):
    __tablename__ = "articles"

    name: Mapped[str] = mapped_column(primary_key=True)
    available: Mapped[int]


class Parcel(Base):
    __tablename__ = "parcels"

    id: Mapped[int] = mapped_column(primary_key=True)
    order_id: Mapped[int]


router = Router(group="warehouse")


@router.handler(warehouse, effects="transaction")
async def reserve(command: Reserve, session: AsyncSession) -> None:
    article = await session.get(Article, command.article, with_for_update=True)
    if article is None or article.available == 0:
        outbox.add(session, stock, SoldOut(order=command.order))
    else:
        article.available -= 1
        outbox.add(session, stock, Reserved(order=command.order))


@router.handler(warehouse, effects="transaction")
async def release(command: Release, session: AsyncSession) -> None:
    article = await session.get_one(Article, command.article, with_for_update=True)
    article.available += 1


@router.handler(warehouse, effects="transaction")
async def ship(command: Ship, session: AsyncSession) -> None:
    session.add(Parcel(order_id=command.order))
