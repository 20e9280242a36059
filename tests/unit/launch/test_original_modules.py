"""A replacement imports the user's modules as the first worker of its node has found them."""

import importlib
import inspect
import sys
from importlib.machinery import SourceFileLoader
from pathlib import Path

from elaswave.launch.worker.original_modules import OriginalModules


def test_an_edit_reaches_no_later_worker_unless_it_reloads_the_module(tmp_path: Path, monkeypatch):
    store = tmp_path / "store"
    store.touch()
    plain_get_code = SourceFileLoader.get_code
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def import_in_new_worker(text: str):
        (tmp_path / "edited_layers.py").write_text(text)
        monkeypatch.setattr(SourceFileLoader, "get_code", plain_get_code)
        monkeypatch.delitem(sys.modules, "edited_layers", raising=False)
        OriginalModules(store).install()
        return importlib.import_module("edited_layers")

    original = "def rate():\n    return 1  # \u00e9\n"
    assert import_in_new_worker(original).rate() == 1
    assert import_in_new_worker("def half_of_an_edit(").rate() == 1
    module = import_in_new_worker("def rate():\n    return 2\n")
    assert module.rate() == 1
    assert inspect.getsource(module.rate) == original
    assert importlib.reload(module).rate() == 2
    assert len(store.read_text().splitlines()) == 1
