"""No object of a script makes the job fail while it inspects, captures or encodes that."""

import numpy as np
import pytest
import torch

from elaswave.base import omissions
from elaswave.integrations.ranks.own_values import OwnValues
from elaswave.integrations.trainer import state_text
from elaswave.script.variables.structure import differing_paths, structure_of
from elaswave.script.variables.undo import Undo
from elaswave.script.variables.values import Values


def fail(*_):
    raise RuntimeError("not for inspection")


def instance(base=object, **members):
    return type("Odd", (base,), members)()


ODD = {
    "a descriptor as module": lambda: instance(Exception, __module__=property(fail)),
    "a list as module": lambda: instance(__module__=[]),
    "a layer without a module": lambda: instance(torch.nn.Module, __module__=None),
    "a property": lambda: instance(value=property(fail)),
    "a property as dict": lambda: instance(__dict__=property(fail)),
    "a proxy": lambda: instance(__getattribute__=fail, __repr__=fail, __eq__=fail),
    "a lazy mapping": lambda: instance(dict, __iter__=fail, __len__=fail, items=fail),
}


@pytest.fixture(autouse=True)
def _nothing_is_told_yet(monkeypatch):
    monkeypatch.setattr(omissions, "_notices", omissions.Notices(limit=omissions.TOLD_MAX))


@pytest.mark.parametrize("name", ODD)
def test_the_variables_beside_an_odd_object_are_inspected_captured_and_put_back(name):
    script = type(np)("__main__")
    vars(script).update(odd=ODD[name](), count=0)
    roots = {"": script}
    before = Values(roots)
    structure = structure_of(before, [], has_framework=False)
    undo = Undo(roots, ())
    own = OwnValues(lambda: roots, set)
    own.begin()
    script.count = 1
    after = Values(roots, baseline=before.as_baseline())
    assert [*after.changed()] == [*own.capture().paths] == ["count"]
    assert not differing_paths(structure, structure_of(after, [], has_framework=False))
    undo.put_back()
    assert script.count == 0


def test_a_log_keeps_its_arrays_and_names_what_is_no_data(capsys):
    entry = {"f1": np.array([0.5, 0.25]), "by_class": {np.int64(3): np.float32(0.5)}, "plot": object(), "step": 5}
    first, _ = state_text.loads(state_text.dumps([entry, entry], "log"))
    assert first.pop("f1").tolist() == [0.5, 0.25]
    assert first == {"by_class": {3: 0.5}, "plot": None, "step": 5}
    assert capsys.readouterr().err.count("None for log[...]['plot']") == 1
