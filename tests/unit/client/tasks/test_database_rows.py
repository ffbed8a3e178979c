"""The error for a row of an ORM advises its primary key, and that for another class a codec."""

import subprocess
import sys

import pytest
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from timeball import App
from timeball.client import InvalidRequest

IN_DJANGO = """
import django
from django.conf import settings

settings.configure(
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3"}},
)
django.setup()

from django.contrib.auth.models import AnonymousUser, User
from django.utils.functional import SimpleLazyObject

from timeball import App
from timeball.client import InvalidRequest
from timeball.testing import RecordingCluster

app = App("shop")


@app.task
def send(user): ...


ann = User(pk=1)
with RecordingCluster(app):
    # `request.user` is a lazy object.
    for user in SimpleLazyObject(lambda: ann), SimpleLazyObject(AnonymousUser), User.objects.all():
        try:
            send.enqueue(user)
        except InvalidRequest as error:
            print(error)
    send.enqueue(ann.pk)

try:
    @app.task
    def send_all(users: list[User]): ...
except TypeError as error:
    print(error)
"""


class Base(DeclarativeBase): ...


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)


class Money: ...


def test_a_django_user_gets_the_advice_to_pass_its_primary_key():
    output = subprocess.check_output([sys.executable, "-c", IN_DJANGO], text=True)
    errors = output.splitlines()
    assert ["primary key" in error and "codec" not in error for error in errors] == [True] * 4
    assert "a value of type User cannot be sent" in errors[0]


@pytest.mark.parametrize(("kind", "advice"), [(Order, "primary key"), (Money, "app.codec")])
def test_a_value_and_an_annotation_get_the_advice_that_fits_their_class(kind, advice):
    def plain(item): ...

    def annotated(item: kind | None): ...

    with pytest.raises(InvalidRequest, match=advice):
        App("shop").task(name="plain")(plain).envelope({"first": kind()})
    with pytest.raises(TypeError, match=advice):
        App("shop").task(name="annotated")(annotated)
