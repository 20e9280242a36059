"""What a script holds is compared with one rule for all types, and is put back after code that ran twice."""

import collections
import copy
import dataclasses
import datetime
import enum
import itertools
import json
import logging
import pathlib
import random
import sys
import threading
from contextlib import ExitStack
from types import ModuleType, SimpleNamespace

import numpy as np
import pytest
import torch
from support.library import Meter
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from elaswave.config import Elasticity, ScriptState
from elaswave.errors import ConfigError
from elaswave.run.events import Recorder
from elaswave.script.kept import KeptObjects
from elaswave.script.variables.changes import Changes, differing_columns, format_paths
from elaswave.script.variables.script import Script
from elaswave.script.variables.undo import Undo
from elaswave.script.variables.values import UNKNOWN, Values, digest_of, to_send
from elaswave.state import state_copies, states


def sent(value):
    """What another process receives."""
    tensors = []
    text = json.dumps(states.pack(value, tensors))
    return states.unpack(json.loads(text), [one.clone() for one in tensors])


def digests(script):
    return {path: value.digest for path, value in Values({"": script}).by_path.items()}


def after_replay(make, compute, wanted=ScriptState.SHARE, events=None):
    """Two scripts that `make` has made; only the first has computed, and the second gets what differs."""
    survivor, newcomer, of_survivor, of_newcomer = make(), make(), Changes(wanted), Changes(wanted)
    of_survivor.begin({"": survivor}, ())
    of_newcomer.begin({"": newcomer}, ())
    compute(survivor)
    recorder = Recorder(() if events is None else (SimpleNamespace(emit=events.append),))
    of_newcomer.restore(sent(of_survivor.stored({"": survivor}, ())), {"": newcomer}, (), recorder)
    return survivor, newcomer


class Phase(enum.Enum):
    WARM, MAIN = 1, 2


@dataclasses.dataclass
class Record:
    value: object


class Slots:
    __slots__ = ("value",)
    EMPTY = sentinel("EMPTY")


NOT_SET = sentinel("NOT_SET")


def closure(value):
    return lambda: value


def with_slots(value):
    holder = Slots()
    holder.value = value
    return holder


HOLDERS = {  # how to make one, and how to set its value
    "list": (lambda value: [0, value], lambda holder, value: holder.__setitem__(1, value)),
    "dict": (lambda value: {"token": value}, lambda holder, value: holder.update(token=value)),
    "deque": (lambda value: collections.deque([value], maxlen=1), lambda holder, value: holder.append(value)),
    "dataclass": (Record, lambda holder, value: setattr(holder, "value", value)),
    "slots": (with_slots, lambda holder, value: setattr(holder, "value", value)),
    "closure": (closure, lambda holder, value: setattr(holder.__closure__[0], "cell_contents", value)),
    "in a frozendict": (
        lambda value: frozendict(record=Record(value)),
        lambda holder, value: setattr(holder["record"], "value", value),
    ),
    "in a tuple": (lambda value: (1, Record(value)), lambda holder, value: setattr(holder[1], "value", value)),
}
VALUES = [  # before and after
    (0, 2**70),
    (float("inf"), 0.25),
    (1.7e9, 1.8e9),
    (None, "hf_secret"),
    (True, None),
    (b"", 1 + 2j),
    (np.float32(0), np.float32(0.1)),
    (None, pathlib.Path("epoch-3.pt")),
    (Phase.WARM, Phase.MAIN),
    (None, datetime.datetime(2026, 1, 2)),
    ((1, 2), (1, (2, "x"))),
    (frozendict(a=1), frozendict(a=2)),
    (None, frozendict({NOT_SET: [torch.ones(2)]})),
    (0.5, NOT_SET),
    (NOT_SET, Slots.EMPTY),
    (t"", t"loss {0.5!r:>9}"),
    ({1}, {1, (3, "x")}),
    ([], [one / 3 for one in range(100_000)]),
    ({"a": 1, "b": 2}, {"b": 2, "c": [torch.ones(2)]}),
    (torch.zeros(2), torch.ones(2)),
    (torch.zeros(2), torch.ones(3, 1)),
    (None, torch.ones(2, dtype=torch.bfloat16)),
    (np.zeros(2), np.arange(3)),
]


@pytest.mark.parametrize("holder", HOLDERS)
def test_any_value_reaches_a_new_worker_in_any_holder(holder):
    make, put = HOLDERS[holder]
    for before, after in VALUES:
        survivor, newcomer = after_replay(
            lambda before=before: SimpleNamespace(held=make(copy.deepcopy(before))),
            lambda script, after=after: put(script.held, copy.deepcopy(after)),
        )
        assert digests(newcomer) == digests(survivor) != digests(SimpleNamespace(held=make(before))), after


def test_objects_stay_the_same_ones():
    """Hooks and libraries hold them, too."""

    def make():
        torch.manual_seed(0)
        average, draws = nn.Sequential(nn.Linear(2, 2)), [random.Random(3), np.random.default_rng(3), torch.Generator()]
        return SimpleNamespace(
            average=average, losses=[], draws=draws, weight=collections.UserList([average[0].weight])
        )

    def compute(script):
        script.average[0].weight.data.fill_(2)
        script.losses.append(0.5)
        script.draws[0].random(), script.draws[1].random(), torch.rand(1, generator=script.draws[2])

    survivor, newcomer = after_replay(make, compute)
    assert digests(newcomer) == digests(survivor)
    assert newcomer.weight[0] is newcomer.average[0].weight
    assert newcomer.draws[0].random() == survivor.draws[0].random()


def test_a_dict_by_addresses_stays_that_of_its_process():
    """Lightning finds the name of a logged torchmetrics object so."""

    def make():
        return SimpleNamespace(metric=nn.Identity(), names=None)

    def compute(script):
        script.names = {id(script.metric): "metric"}

    _, newcomer = after_replay(make, compute)
    assert newcomer.names is None


def test_what_is_not_sent_is_named(capsys):
    def compute(script):
        script.best, script.count = Record(nn.ReLU()), 3

    events = []
    _, newcomer = after_replay(lambda: SimpleNamespace(best=None, count=0), compute, events=events)
    assert newcomer.best is None
    assert newcomer.count == 3
    assert [(event["restored"], event["different"]) for event in events] == [(["count"], ["best"])]
    (kept,) = capsys.readouterr().err.splitlines()
    assert "keeps its own best," in kept

    _, newcomer = after_replay(lambda: SimpleNamespace(best=None, count=0), compute, ScriptState.NAME)
    assert newcomer.count == 0
    assert "keeps its own best, count," in capsys.readouterr().err


def test_a_sentinel_that_another_process_can_not_find_is_named(capsys):
    def compute(script):
        script.best = sentinel("NOT_SET")

    _, newcomer = after_replay(lambda: SimpleNamespace(best=0), compute, events=[])
    assert newcomer.best == 0
    assert "keeps its own best," in capsys.readouterr().err


LAZY_SCRIPT = """
lazy import absent
lazy import lazy_counts
lazy from absent.module import function
lazy from lazy_history import Phase, history, note
phase = None
"""
LAZY_MODULES = {
    "lazy_counts": "count = 0",
    "lazy_history": "import enum\nPhase = enum.Enum('Phase', 'WARM')\nhistory = []\ndef note(x): history.append(x)",
}


@pytest.fixture
def lazy_script(tmp_path, monkeypatch):
    """Makes the roots of a script as a new process has them."""
    for name, text in LAZY_MODULES.items():
        (tmp_path / f"{name}.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)

    def modules():
        return {f"{name}:": sys.modules[name] for name in LAZY_MODULES if name in sys.modules}

    def forget():
        for name in LAZY_MODULES:
            sys.modules.pop(name, None)

    def make():
        forget()
        script = ModuleType("script")
        exec(LAZY_SCRIPT, vars(script))
        return script, lambda: {"": script, **modules()}

    monkeypatch.setattr("elaswave.script.variables.objects.script_modules", modules)
    yield make
    forget()


def test_lazy_imports_are_carried_out_only_where_another_process_has_used_them(lazy_script, capsys):
    survivor, roots = lazy_script()
    changes = Changes(ScriptState.SHARE)
    changes.begin(roots(), ())
    undo = Undo(roots())
    assert [*roots()] == [""]
    exec("lazy_counts.count += 3; note(0.5); history.append(1.5)", vars(survivor))
    assert undo.put_back() == []
    survivor.phase = survivor.Phase.WARM
    stored = states.as_text(changes.stored(roots(), ()), 1 << 20)

    newcomer, roots = lazy_script()
    changes = Changes(ScriptState.SHARE)
    changes.begin(roots(), ())
    changes.restore(states.from_text(stored), roots(), (), Recorder(()))
    newcomer.note(2.5)
    assert (newcomer.lazy_counts.count, newcomer.history) == (3, [0.5, 1.5, 2.5])
    assert newcomer.phase is newcomer.Phase.WARM
    assert capsys.readouterr().err == ""
    assert not changes.lost


def test_a_list_of_the_loggers_that_a_process_has_made_is_no_loss(capsys, monkeypatch):
    logger = Record(nn.ReLU())
    monkeypatch.setattr("elaswave.script.variables.changes.job_loggers", [logger])
    _, newcomer = after_replay(lambda: SimpleNamespace(made=[]), lambda script: script.made.append(logger))
    assert newcomer.made == []
    assert capsys.readouterr().err == ""


def test_what_a_library_keeps_in_an_object_of_a_subclass_is_not_named(capsys):
    class Encoder(json.JSONEncoder):
        def __init__(self):
            super().__init__()
            self.best = None

    def compute(script):
        script.encoder.indent, script.encoder.best = Record(nn.ReLU()), Record(nn.ReLU())

    events = []
    after_replay(lambda: SimpleNamespace(encoder=Encoder()), compute, events=events)
    assert [event["different"] for event in events] == [["encoder.indent", "encoder.best"]]
    assert "keeps its own encoder.best, which differ" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("make", "is_lost"),
    [
        (lambda best: SimpleNamespace(best=best), True),
        (lambda best: Meter(recent=[best]), True),
        (lambda best: DataLoader([Record([best])]), True),
        (lambda best: DataLoader([best]), False),
    ],
    ids=["namespace", "a library's meter", "the script's object in machinery", "machinery"],
)
def test_what_is_not_sent_is_lost_unless_it_is_a_part_of_machinery(make, is_lost):
    survivor, newcomer = SimpleNamespace(holder=make(Record(1))), SimpleNamespace(holder=make(0))
    of_survivor, of_newcomer = Changes(ScriptState.SHARE), Changes(ScriptState.SHARE)
    for changes in of_survivor, of_newcomer:
        changes.begin({"": newcomer}, ())
    of_newcomer.restore(sent(of_survivor.stored({"": survivor}, ())), {"": newcomer}, (), Recorder(()))
    assert bool(of_newcomer.lost) == is_lost


def test_a_list_that_skipped_steps_have_left_shorter_keeps_its_new_entries():
    survivor, newcomer = (SimpleNamespace(loaders=[SimpleNamespace(epoch=0)]) for _ in range(2))
    changes = Changes(ScriptState.SHARE)
    changes.begin({"": newcomer}, ())
    survivor.loaders = [SimpleNamespace(epoch=epoch, file=sys.stdin) for epoch in (5, 1, 0)]
    newcomer.loaders.append(SimpleNamespace(epoch=0))  # it stands for the survivor's last one
    changes.skipped_paths = {*Values({"": survivor}).by_path}
    changes.restore(sent(changes.stored({"": survivor}, ())), {"": newcomer}, (), None)
    assert [loader.epoch for loader in newcomer.loaders] == [5, 0]


def test_only_what_all_survivors_have_alike_is_sent():
    survivors, newcomers = [[5, 7, 9, UNKNOWN], [5, 8, 9, UNKNOWN]], [[5, 1, 9, 3], [5, 1, 1, 3]]
    assert differing_columns(survivors, newcomers) == [2]


def test_paths_are_named_once_in_one_line():
    assert format_paths(["a", "b", "a", "net._modules['head']._parameters['bias']"]) == "a, b, net.head.bias"
    assert format_paths([*map(str, range(14))]).endswith("10, 11 and 2 more")


def test_code_that_ran_twice_leaves_the_trace_of_once():
    counts, total, seen, record = {"a": 0}, torch.zeros(2), [], Record(0.0)
    matrix, shared, draws = np.zeros(3), {1}, random.Random(0)
    number = 0
    for again in (False, True):
        if again:
            undo = Undo({"test()": sys._getframe()})
        number += 1
        counts["a"] += 1
        counts[f"{again}"] = draws.random()
        total += 1
        seen.append(number)
        record.value += 0.5
        matrix[1] += 1
        shared.add(number + 1)
    assert {"test().number", "test().total", "test().draws"} <= {*undo.put_back()}
    first, second = itertools.islice(iter(random.Random(0).random, None), 2)
    assert number == 1
    assert counts == {"a": 1, "False": first}
    assert total.tolist() == [1, 1]
    assert seen == [1]
    assert record.value == 0.5
    assert matrix.tolist() == [0, 1, 0]
    assert shared == {1, 2}
    assert draws.random() == second


def test_a_digest_tells_whether_data_has_changed():
    data = TensorDataset(torch.zeros(1_000_000), torch.zeros(1_000_000, 1))
    data.names, data.draws = [str(one) for one in range(20_000)], torch.Generator()
    first = digest_of({"data": data})
    data.draws.manual_seed(4)
    assert digest_of({"data": data}) == first
    for change in (
        lambda: setattr(data, "augment", False),
        lambda: data.tensors[0][77:78].add_(1),
        lambda: data.tensors[1].data.add_(1),
        lambda: data.names.append("new"),
    ):
        change()
        first, old = digest_of({"data": data}), first
        assert first != old


def test_an_object_without_a_state_is_kept_by_its_attributes():
    kept, game = KeptObjects(), SimpleNamespace(score=3, board=torch.ones(2), lock=threading.Lock())
    assert kept.add(game)
    (state,) = sent(kept.states())
    assert state.keys() == {"score", "board"}
    game.score = 4
    kept.load([state])
    assert game.score == 3
    for stateless in (5, threading.Lock(), Record):
        with pytest.raises(ConfigError, match="has no state"):
            kept.add(stateless)


def test_a_parameter_group_that_the_script_holds_stays_that_of_its_optimizer():
    kept, optimizer = KeptObjects(), torch.optim.SGD(nn.Linear(1, 1).parameters(), lr=0.1)
    kept.add(optimizer)
    state, group = sent(kept.states()), optimizer.param_groups[0]
    group["lr"] = 0.5
    kept.load(state)
    assert group is optimizer.param_groups[0]
    assert group["lr"] == 0.1


class Wrapper(torch.optim.Optimizer):
    def __init__(self, inner, **more):
        self.inner, self.more = inner, more

    state = property(lambda self: self.inner.state)

    def state_dict(self):
        return self.inner.state_dict() | self.more


def test_a_wrapper_of_a_kept_optimizer_is_read_only_if_it_adds_to_the_state():
    kept, inner, other = KeptObjects(), *(torch.optim.Adam(nn.Linear(1, 1).parameters()) for _ in range(2))
    kept.add(inner)
    held = SimpleNamespace(plain=Wrapper(inner), counting=Wrapper(inner, count=1), of_other=Wrapper(other))
    script = Script(Elasticity(), Changes(ScriptState.SHARE), kept, Recorder())
    values = Values({"": held}, script.kept_ids()).by_path
    assert [name for name in vars(held) if values[name].digest != UNKNOWN] == ["counting", "of_other"]


def test_a_logger_does_not_lead_to_all_others():
    logger, unrelated = logging.getLogger("held.by.the.script"), logging.getLogger("unrelated")
    values = Values({"": SimpleNamespace(logger=logger)}).by_path
    assert "logger.level" in values
    assert not any(value.thing is unrelated for value in values.values())


def test_open_contexts_are_no_values_as_a_checkpoint_from_after_their_end_would_close_them():
    assert not any("callbacks" in path for path in Values({"": SimpleNamespace(stack=ExitStack())}).by_path)


def test_a_hook_keeps_its_options_where_the_others_have_counted_more_hooks():
    def add_hook(script):
        script.model.register_forward_pre_hook(lambda _, args, kwargs: None, with_kwargs=True)

    survivor, newcomer = (SimpleNamespace(model=torch.nn.Linear(1, 1)) for _ in range(2))
    of_survivor, of_newcomer = Changes(ScriptState.SHARE), Changes(ScriptState.SHARE)
    for changes, script in ((of_survivor, survivor), (of_newcomer, newcomer)):
        changes.begin({"": script}, ())
        add_hook(script)
    of_newcomer.restore(sent(of_survivor.stored({"": survivor}, ())), {"": newcomer}, (), None)
    assert newcomer.model._forward_pre_hooks_with_kwargs.keys() == newcomer.model._forward_pre_hooks.keys()


class History(list):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.lock = threading.Lock()


@pytest.mark.parametrize(
    "make",
    [
        list,
        set,
        History,
        lambda parts: collections.deque(parts, 5),
        dict.fromkeys,
        collections.Counter,
        collections.OrderedDict.fromkeys,
        lambda parts: collections.defaultdict(list, dict.fromkeys(parts)),
    ],
)
def test_what_is_to_be_sent_stays_data_whatever_a_thread_of_the_script_adds(make):
    container = make([1, 2])
    expected = repr(sent({"nested": (container,)}))
    data = to_send({"nested": (container,)}, set())
    if isinstance(container, dict):
        container[3] = threading.Lock()
    else:
        (container.add if isinstance(container, set) else container.append)(threading.Lock())
    assert repr(sent(state_copies.copy_state(data, torch.clone))) == expected
