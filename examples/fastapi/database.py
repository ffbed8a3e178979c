"""The database of the FastAPI example, and the lifespan that opens and closes it."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column
from sqlalchemy.schema import CreateTable

sessions = async_sessionmaker()


class Base(DeclarativeBase):
    """The base of the models."""


class Sale(Base):
    """An order that has been prepared."""

    __tablename__ = "sales"
    id: Mapped[str] = mapped_column(primary_key=True)
    cents: Mapped[int]


@asynccontextmanager
async def lifespan(_app: FastAPI) -> AsyncIterator[None]:
    """Connect, in each web process and each worker process."""
    engine = create_async_engine(os.environ.get("CAFE_DATABASE", "sqlite+aiosqlite:///cafe.db"))
    sessions.configure(bind=engine)
    async with engine.begin() as connection:  # stands in for your migrations
        await connection.execute(CreateTable(Base.metadata.tables["sales"], if_not_exists=True))
    yield
    await engine.dispose()
