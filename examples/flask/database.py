"""The Flask application and its database, which the views and the tasks share."""

import os

from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column


class Base(DeclarativeBase):
    """The base of the models."""


class Text(Base):
    """A text that has been counted."""

    __tablename__ = "texts"
    id: Mapped[str] = mapped_column(primary_key=True)
    words: Mapped[int]


app = Flask(__name__)
app.config["SQLALCHEMY_DATABASE_URI"] = os.environ.get("TEXTS_DATABASE", "sqlite:///texts.db")
db = SQLAlchemy(app, metadata=Base.metadata)
