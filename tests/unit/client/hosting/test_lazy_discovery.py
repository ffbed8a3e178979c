"""A lazy import gives a worker what an eager one does, and loads nothing else."""

import importlib
import sys

import pytest

from timeball.client import SyncClient
from timeball.client.runtime.lazy_imports import imported_module
from timeball.client.worker.hosting.discovery import WorkerStartError, discover, periodic_tasks
from timeball.testing import SyncVirtualCluster

HEAD = "from timeball.client import *\n"
MAIL = f"""{HEAD}lazy import lz_heavy
@task(schedule=Cron('0 9 * * *', time_zone='UTC'))
def send(): ...
@on_startup
def connect(): ...
"""
ORDER = """import dataclasses
from lz_tasks import ship
@dataclasses.dataclass
class Order:
    id: int
"""


@pytest.fixture(autouse=True)
def write(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [str(tmp_path), str(tmp_path / "site-packages"), *sys.path])

    def write(name, text):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
        importlib.invalidate_caches()

    write("lz_heavy.py", "import json\n")
    yield write
    is_loaded = "lz_heavy" in sys.modules
    for name in [name for name in sys.modules if name.startswith("lz_")]:
        del sys.modules[name]
    sys.lazy_modules.difference_update([x for x in sys.lazy_modules if x.startswith("lz_")])
    assert not is_loaded


def served(*modules):
    found = discover(modules)
    request = periodic_tasks(found.tasks, found.modules).request
    return [x.name for x in found.tasks], [x.__name__ for x in found.startup], request


@pytest.mark.parametrize(
    "text",
    [
        "lazy from lz_shop.mail import send, connect",
        "lazy from lz_shop.exports import send, connect",
        "lazy from .mail import send, connect",
        "lazy import lz_shop.mail",
        "lazy import lz_shop.mail as mail",
        "lazy from lz_shop import mail",
        "__lazy_modules__ = ['lz_shop.mail']\nfrom lz_shop.mail import send, connect",
    ],
)
def test_tasks_hooks_and_schedules_of_a_lazy_import_are_served(write, text):
    write("lz_shop/__init__.py", "")
    write("lz_shop/mail.py", MAIL)
    write("lz_shop/exports.py", "lazy from lz_shop.mail import send, connect")
    write("lz_shop/main.py", f"lazy import lz_heavy, lz_absent, winreg\n{text}")
    tasks, hooks, request = served("lz_shop.main")
    assert (tasks, hooks, len(request.jobs)) == (["send"], ["connect"], 1)


def test_a_schedule_that_a_lazy_module_adds_is_declared(write):
    write("lz_tasks.py", f"{HEAD}lazy import lz_times\napp = App('a')\n@app.task\ndef send(): ...")
    declare = "send.declare_schedule('daily', Cron('0 9 * * *', time_zone='UTC'))"
    write("lz_times.py", f"from lz_tasks import send, Cron\n{declare}")
    assert [job.name for job in served("lz_tasks:app")[2].jobs] == ["default.daily"]


def test_a_module_that_is_not_loaded_is_no_proof_against_its_schedules(write):
    write("lz_mail.py", MAIL)
    write("lz_main.py", "lazy from lz_mail import send\nlazy import lz_heavy, lz_absent")
    assert served("lz_main")[2].modules == ("lz_mail", "lz_main")


def test_a_lazy_module_that_fails_after_defining_a_task_stops_the_worker(write):
    write("lz_mail.py", MAIL + "1 / 0")
    write("lz_main.py", "lazy from lz_mail import send")
    with pytest.raises(WorkerStartError, match=r"lz_mail: .*ZeroDivisionError"):
        served("lz_main")


@pytest.mark.parametrize("failure", ["import lz_absent", "raise SystemExit('needs a GPU')"])
def test_a_worker_starts_without_a_lazy_module_that_fails_and_says_so_once(write, caplog, failure):
    write("lz_mail.py", MAIL)
    write("lz_gpu.py", f"import lz_mail\n{failure}")
    write("lz_main.py", "lazy import lz_gpu\nlazy from lz_mail import send")
    tasks, _, request = served("lz_main")
    assert (tasks, request.modules) == (["send"], ("lz_mail", "lz_main"))
    [record] = [x for x in caplog.records if x.levelname == "ERROR"]
    assert "module lz_gpu is served: cannot import lz_gpu: " in record.getMessage()
    send = sys.modules["lz_mail"].send
    with SyncVirtualCluster(tasks=[send]):
        assert send.enqueue().result() is None


@pytest.mark.parametrize(
    "test", ["TYPE_CHECKING", "typing.TYPE_CHECKING", '__name__ == "__main__"']
)
def test_only_an_import_that_would_run_loads_a_module(write, test):
    guard = f"import typing\nfrom typing import TYPE_CHECKING\nif {test}:\n"
    write("lz_gpu.py", f"import lz_absent\n{guard}    import timeball")
    write("lz_mail.py", MAIL)
    write("lz_exports.py", f"{guard}    pass\nelse:\n    from lz_mail import send")
    write("lz_main.py", "lazy import lz_gpu\nlazy from lz_exports import send")
    assert served("lz_main")[0] == ["send"]


def test_an_installed_package_is_loaded_only_if_it_requires_timeball(write):
    write("site-packages/lz_mail.py", MAIL)
    write("site-packages/lz_mail-1.dist-info/METADATA", "Name: lz_mail\nRequires-Dist: timeball\n")
    write("site-packages/lz_mail-1.dist-info/RECORD", "lz_mail.py,,\n")
    write("site-packages/lz_library.py", "try: import timeball\nfinally: import lz_heavy")
    write("lz_main.py", "lazy from lz_mail import send\nlazy import lz_library")
    assert served("lz_main")[0] == ["send"]


@pytest.mark.parametrize("future", ["", "from __future__ import annotations\n"])
@pytest.mark.parametrize(
    "function",
    [
        "@app.task\ndef ship(order: Order) -> Order: return order",
        "@app.task\ndef ship(order: lz_models.Order | None) -> Order: return order",
        "@app.batch(size=2)\ndef ship(orders: list[Order]) -> list[Order]: return orders",
    ],
)
def test_a_lazy_annotation_may_name_a_module_that_imports_the_task(write, function, future):
    imports = "lazy from lz_models import Order\nlazy import lz_models, lz_heavy\n"
    write("lz_tasks.py", f"{future}{HEAD}{imports}app = App('a')\n{function}")
    write("lz_models.py", ORDER)
    tasks = importlib.import_module("lz_tasks")
    assert "lz_models" not in sys.modules
    with SyncVirtualCluster(tasks=[tasks.app]):
        assert tasks.ship.enqueue(tasks.Order(7)).result() == tasks.Order(7)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("lazy from lz_absent import Order", "'order' of task .*: cannot import .*lz_absent"),
        ("if False: from lz_absent import Order", "`lazy import` .* `if TYPE_CHECKING`"),
    ],
)
def test_a_worker_checks_annotations_when_it_starts(write, line, message):
    write("lz_tasks.py", f"{HEAD}{line}\n@task\ndef ship(order: Order): ...")
    ship = importlib.import_module("lz_tasks").ship
    with pytest.raises(TypeError, match=message), SyncVirtualCluster(tasks=[ship]):
        ship.enqueue(None)


@pytest.mark.parametrize("hooks", ["def deny(job): 1 / 0", "def deny(job, broken=1 / 0): ..."])
def test_an_enqueue_loads_its_hooks_and_no_other_tasks(write, hooks):
    imports = "lazy import lz_hooks, lz_reports\n"
    write("lz_tasks.py", f"{HEAD}{imports}app = App('a')\n@app.task\ndef send(): ...")
    write("lz_hooks.py", f"from lz_tasks import app\n@app.before_enqueue\n{hooks}")
    write("lz_reports.py", "import lz_heavy, lz_tasks")
    send = importlib.import_module("lz_tasks").send
    with (
        pytest.raises(ZeroDivisionError),
        SyncClient("http://127.0.0.1:1", timeout_ms=100) as client,
    ):
        send.submit(client)
    # A failed import is tried again, or the next job would pass without its hook.
    with (
        pytest.raises(ZeroDivisionError),
        SyncClient("http://127.0.0.1:1", timeout_ms=100) as client,
    ):
        send.submit_many(client, [()])


def test_an_enqueue_loads_no_module_that_has_codecs_of_another_kind(write):
    write("lz_tasks.py", f"{HEAD}lazy import lz_video\n@task\ndef send(): return 1")
    write("lz_video.py", "import lz_absent\ndef encode(stream): stream.codec('h264')")
    send = importlib.import_module("lz_tasks").send
    with SyncVirtualCluster(tasks=[send]):
        assert send.enqueue().result() == 1


@pytest.mark.parametrize("place", ["", "site-packages/"])
@pytest.mark.parametrize("module", ["lz_pay", "lz_pay.errors", "lz_core"])
def test_a_stored_class_is_found_through_the_programs_lazy_imports(write, place, module):
    write(f"{place}lz_pay/__init__.py", "lazy from .errors import Declined\nimport lz_core")
    write(f"{place}lz_pay/errors.py", "class Declined(Exception): ...")
    write(f"{place}lz_pay/other.py", "import lz_heavy")
    write(f"{place}lz_core.py", "")
    write("lz_unnamed.py", "import lz_heavy")
    write("lz_main.py", "lazy import lz_heavy, lz_pay")
    importlib.import_module("lz_main")
    assert imported_module(module).__name__ == module
    assert imported_module("lz_pay.other") is imported_module("lz_unnamed") is None
