"""An object is replaced under every name in every module, with the compiled search and without it."""

import sys
from types import ModuleType, SimpleNamespace

from elaswave.launch.worker.import_hooks import modules_that_may_hold, replace_everywhere


class Lazy(ModuleType):
    def __getattribute__(self, name):
        raise AssertionError("it would load itself")


def add_module(monkeypatch, name, kind=ModuleType, **values) -> dict:
    module = kind(name)
    monkeypatch.setitem(sys.modules, name, module)
    names = object.__getattribute__(module, "__dict__")
    names.update(values)
    return names


def test_every_name_gets_the_replacement(monkeypatch):
    first, second, other = object(), object(), object()
    plain = add_module(monkeypatch, "has_both", one=first, alias=first, two=second, other=other)
    lazy = add_module(monkeypatch, "is_lazy", Lazy, two=second)
    monkeypatch.setitem(sys.modules, "is_blocked", None)
    replace_everywhere({id(first): 1, id(second): 2})
    assert [plain[name] for name in ("one", "alias", "two", "other")] == [1, 1, 2, other]
    assert lazy["two"] == 2


def test_the_search_leaves_out_only_modules_without_the_object(monkeypatch):
    wanted = object()
    add_module(monkeypatch, "has_it", name_in_it=wanted)
    monkeypatch.setitem(sys.modules, "is_no_module", SimpleNamespace())
    found = dict(modules_that_may_hold([id(wanted)]))
    assert "is_no_module" in found
    assert [name for name, module in found.items() if issubclass(type(module), ModuleType)] == ["has_it"]
