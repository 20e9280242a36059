"""Old names of modules lead to the modules themselves."""

import importlib
import pickle
import re
import subprocess
import sys
from types import SimpleNamespace

import pytest
import torch

import elaswave
from elaswave.base.plugins import MOVED, new_name
from elaswave.continual.classp import CLASSP
from elaswave.core.checkpoints import changed_settings
from elaswave.core.identity import option_texts


@pytest.mark.parametrize(("old", "new"), MOVED.items())
def test_an_old_name_leads_to_the_very_same_module(old, new):
    assert importlib.import_module(old) is importlib.import_module(new)
    assert sys.modules[new].__spec__.name == new


def test_what_is_in_a_package_that_has_moved_is_found_too():
    from elaswave.bench import forked, published

    assert published is importlib.import_module("elaswave.lab.bench.published")
    assert forked is importlib.import_module("elaswave.lab.bench.harness.forked")


def test_what_has_not_moved_keeps_its_name():
    assert new_name("elaswave.runtime.build") == "elaswave.engines.pipeline.build"
    assert new_name("elaswave.errors") is None
    with pytest.raises(ModuleNotFoundError, match=r"elaswave\.bench\.nothing"):
        importlib.import_module("elaswave.bench.nothing")


def test_the_package_lists_its_names_and_has_no_others():
    assert dir(elaswave) == sorted(elaswave.__all__)
    with pytest.raises(AttributeError) as caught:
        elaswave.jion  # noqa: B018
    assert (caught.value.name, caught.value.obj) == ("jion", elaswave)


def test_a_pickle_of_an_earlier_release_opens():
    stored = pickle.dumps(CLASSP, protocol=0).replace(b"elaswave.continual.classp", b"elaswave.optim.classp")
    assert pickle.loads(stored) is CLASSP


def test_a_checkpoint_is_of_the_same_training_although_its_optimizer_has_moved():
    member = SimpleNamespace(config=elaswave.Config())
    stored = SimpleNamespace(made={"optimizer.class": "elaswave.lab.continual.classp.CLASSP"}, setting=lambda *_: 7)
    assert not changed_settings(member, stored, option_texts(CLASSP([torch.zeros(1)])))
    assert changed_settings(member, stored, option_texts(torch.optim.SGD([torch.zeros(1)])))


def test_an_old_name_can_be_run():
    words = [sys.executable, "-m", "elaswave.bench.train", "tied", "this"]
    subprocess.run(words, check=True, timeout=60)


def test_a_pickled_config_of_an_earlier_release_opens():
    """All of its types were defined in `schema`."""
    config = elaswave.load_config(None, ['--data.switches=[{step = 2, source = "stdlib"}]'])
    stored, count = re.subn(rb"elaswave\.config\.\w+", b"elaswave.config.schema", pickle.dumps(config, protocol=0))
    assert count > 20
    assert pickle.loads(stored) == config
