"""What a tool has returned keeps the script's class in a worker that is started in another way."""

import sys
from types import ModuleType

import pytest

from timeball.client.agents import stored_values
from timeball.client.agents.langgraph_values import ResultCodec

SCRIPT = """
from dataclasses import dataclass

@dataclass
class Receipt:
    cents: int
"""
CODECS = {
    "stored values": (stored_values.dump_value, stored_values.load_value),
    "LangGraph": (ResultCodec().dump, ResultCodec().load),
}


def load_script(patch, name):
    script = ModuleType(name)
    script.__file__ = "/shop/shop_script.py"
    patch.setitem(sys.modules, name, script)
    exec(SCRIPT, vars(script))
    return script


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("names", [("__main__", "shop_script"), ("shop_script", "__main__")])
def test_value_has_the_class_of_the_script_or_of_its_import(monkeypatch, codec, names):
    dump, load = CODECS[codec]
    with monkeypatch.context() as patch:
        stored = dump(load_script(patch, names[0]).Receipt(5))
    script = load_script(monkeypatch, names[1])
    assert load(stored) == script.Receipt(5)
