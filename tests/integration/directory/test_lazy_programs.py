"""Programs with lazy imports, each in a new process, so that nothing else has loaded a module."""

import pytest

SHOP = """
    import os, sys
    from timeball import App, current_execution
    lazy import heavy, payments
    lazy from payments import Receipt

    app = App("shop")

    def charge():
        raise payments.Declined("no funds")

    @app.task
    def order():
        run = current_execution().sync
        try:
            run.checkpoint("charge", charge)
        except payments.Declined:
            branch = "declined"
        except Exception:
            branch = "other"
        return run.receive("go"), branch, "heavy" in sys.modules

    @app.task
    def receipt():
        run = current_execution().sync
        value = run.checkpoint("charge", lambda: Receipt(7))
        return run.receive("go"), repr(value), "heavy" in sys.modules
"""
PAYMENTS = """
    import dataclasses

    class Declined(Exception): ...

    @dataclasses.dataclass
    class Receipt:
        id: int
"""
FIRST_RUN = """
    import sys, time, shop, timeball.client
    def is_charged():
        return "payments" in sys.modules
    with shop.app.running(), timeball.client.SyncClient() as client:
        job = getattr(shop, sys.argv[1]).enqueue()
        while not (is_charged() and client.execution(job.execution_id).state == "scheduled"):
            time.sleep(0.05)
    open("id", "w").write(job.execution_id)
"""
SECOND_RUN = """
    import sys, shop, timeball.client
    task, id = getattr(shop, sys.argv[1]), open("id").read()
    with shop.app.running(), timeball.client.SyncClient() as client:
        client.send_message(id, "go", 1)
        print(task.get_result(id))
"""


@pytest.mark.parametrize(("task", "value"), [("order", "declined"), ("receipt", "Receipt(id=7)")])
def test_a_replay_in_a_new_process_has_the_lazily_imported_class(product, task, value):
    files = {"shop": SHOP, "payments": PAYMENTS, "heavy": "", "a": FIRST_RUN, "b": SECOND_RUN}
    for name, text in files.items():
        product.write(f"{name}.py", text)
    product.python("a.py", task)
    assert f"(1, {value!r}, False)" in product.python("b.py", task)


def test_a_worker_serves_an_unused_import_if_all_imports_are_lazy(product):
    product.write("main.py", "import mail\nimport heavy")
    product.write("heavy.py", "open('loaded', 'w').close()")
    product.write("mail.py", "from timeball import task\n@task\ndef send(): print('sent it')")
    lazy = {"PYTHON_LAZY_IMPORTS": "all"}
    product.python("-c", "import mail; mail.send.enqueue()", **lazy)
    assert "sent it" in product.python("-m", "timeball", "worker", "main", "--until-empty", **lazy)
    assert not (product.root / "loaded").exists()


UNCOMMITTED = """
    import sys
    from timeball import App, Retry, TaskFailed, current_execution
    from timeball.testing import SyncVirtualCluster
    lazy from sqlalchemy import create_engine, text
    lazy from sqlalchemy.orm import Session

    app = App("shop", retry=Retry(max_attempts=1))
    kept = []

    def write():
        engine = create_engine("sqlite://")
        kept.append({opening})
        kept[0].execute(text("CREATE TABLE orders (id)"))
        kept[0].execute(text("INSERT INTO orders VALUES (1)"))

    @app.task
    def order(function: str):
        current_execution().sync.checkpoint("step", write if function == "write" else dict)

    with SyncVirtualCluster(tasks=[app]):
        order.enqueue("other").result()
        assert "sqlalchemy" not in sys.modules
        try:
            order.enqueue("write").result()
        except TaskFailed as error:
            print(error)
"""


@pytest.mark.parametrize("opening", ["Session(engine)", "engine.connect()"])
def test_a_step_that_loads_sqlalchemy_may_leave_no_uncommitted_write(product, opening):
    product.write("shop.py", UNCOMMITTED.format(opening=opening))
    assert "has left uncommitted writes in a SQLAlchemy" in product.python("shop.py")
