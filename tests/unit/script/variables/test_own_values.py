"""A rank's variables are captured, sent, and restored in a replacement, at a cost that nothing makes grow."""

import gc
import json
import os
import random
import re
import sys
import weakref
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from types import ModuleType, SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch import nn

from elaswave.base.device import CPU
from elaswave.config import ScriptState
from elaswave.errors import ProtocolError
from elaswave.integrations.ranks import neighbour_notes, rank_snapshots
from elaswave.integrations.ranks.own_values import OwnValues
from elaswave.run.run_folder import RUN_FOLDER_VARIABLE
from elaswave.script.variables import objects
from elaswave.script.variables.capture import holders, lists, outbox
from elaswave.script.variables.capture.records import RankValues
from elaswave.script.variables.changes import Changes
from elaswave.script.variables.large_values import LargeValues
from elaswave.script.variables.main_values import MainValues

Pair = namedtuple("Pair", "first second")
NOT_SET = sentinel("not set")


class Meter:
    def __init__(self):
        self.sum = 0.0
        self.values = []


@dataclass(slots=True)
class Sample:
    x: object


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(2, 2)
        self.calls = 0


class Rank:
    """A script's variables, and what a neighbour knows of them."""

    def __init__(self, kept=(), **variables):
        self.script = ModuleType("script")
        vars(self.script).update(variables)
        self.values = OwnValues(lambda: {"": self.script}, lambda: {*map(id, kept)})
        self.values.begin()
        self.held = RankValues()

    def send(self, times=1):
        for _ in range(times):
            capture = self.values.capture()
            data = capture.encode()
            self.held.apply(data)
            self.values.commit(capture)
        return data

    def replace(self, rank):
        assert self.values.restore(rank.held, CPU) == []
        return self.script


@pytest.mark.parametrize(
    "head",
    [
        ["alias", ["", "os", "getpid"]],
        ["alias", ["", "getpid"]],
        ["container", "collections", "defaultdict", [__name__, "json.loads"]],
        ["container", "collections", "defaultdict", ["argparse", "FileType"]],
        ["object", "timeit", "Timer"],
    ],
    ids=str,
)
def test_a_record_can_name_only_what_the_script_refers_to(head):
    import_module("timeit")
    rank, replacement = (Rank(os=os, getpid=os.getpid, hook=None) for _ in range(2))
    rank.script.hook = []
    rank.send()
    rank.held.records["hook"].head = json.dumps(head)
    assert (replacement.values.restore(rank.held, CPU), replacement.script.hook) == (["hook"], None)


def described(thing, numbers):
    """Comparable, with the number of each object that more paths lead to."""
    if isinstance(thing, set):
        return sorted(map(repr, thing))
    if objects.is_immutable(thing):
        return repr(thing)
    if id(thing) in numbers:
        return "object", numbers[id(thing)]
    numbers[id(thing)] = len(numbers)
    if isinstance(thing, torch.Tensor | np.ndarray):
        return str(thing.dtype), thing.shape, repr(thing.tolist())
    if isinstance(thing, random.Random):
        return thing.getstate()
    entries = objects.entries_of(thing) or []
    entries = entries.items() if isinstance(entries, dict) else enumerate(entries)
    parts = [*entries, *sorted(objects.attributes_of(thing).items())]
    return type(thing), getattr(thing, "maxlen", None), [(key, described(part, numbers)) for key, part in parts]


def new_value(draw, depth=2):
    def parts():
        return [new_value(draw, depth - 1) for _ in range(draw.randrange(4))]

    simple = [
        draw.random,
        lambda: draw.randrange(3),
        lambda: draw.choice([None, True, "a\nb", "ü", float("nan"), -0.0, b"x", (1, "a"), 1 << 5000, torch.half]),
        lambda: draw.choice([NOT_SET, frozendict(a=draw.random()), t"{draw.random()!r:>9} seconds"]),
        lambda: np.float32(draw.random()),
        lambda: torch.full((draw.randrange(3),), draw.random(), dtype=draw.choice([torch.float, torch.bfloat16])),
        lambda: np.full((2, 2), draw.random()),
        lambda: {draw.randrange(9) for _ in range(3)},
        lambda: random.Random(draw.random()),
    ]
    holders = [
        parts,
        lambda: (*parts(), []),
        lambda: Pair(new_value(draw, 0), []),
        lambda: dict(zip(["a", 1, (2, 3)], parts(), strict=False)),
        lambda: OrderedDict(enumerate(parts())),
        lambda: defaultdict(list, enumerate(parts())),
        lambda: deque(parts(), 3),
        lambda: frozendict(zip(["a", NOT_SET, frozendict(b=1)], [*parts(), []], strict=False)),
        lambda: [draw.random() for _ in range(100)],
        lambda: SimpleNamespace(a=new_value(draw, depth - 1)),
        lambda: Sample(new_value(draw, depth - 1)),
        Meter,
    ]
    return draw.choice(simple + holders if depth else simple)()


def mutate(script, draw):
    things = [reached.thing for reached in objects.walk({"": script}, 10_000)]
    thing = draw.choice([*things, script])
    shareable = [other for other in things[1:] if not isinstance(other, objects.FROZEN)]  # none is to contain itself
    value = draw.choice(shareable or [0]) if draw.random() < 0.2 else new_value(draw)
    match thing:
        case torch.Tensor():
            (thing.data if draw.random() < 0.5 else thing).add_(1)
        case np.ndarray():
            thing += 1
        case random.Random():
            thing.random()
        case set():
            thing ^= {draw.randrange(9)}
        case list() | deque() if thing and draw.random() < 0.5:
            position = draw.randrange(len(thing))
            thing.__delitem__(position) if draw.random() < 0.5 else thing.__setitem__(position, value)
        case list() | deque() if len(thing) < 60:
            thing.append(value)
        case dict() if thing and draw.random() < 0.3:
            del thing[draw.choice([*thing])]
        case dict():
            thing[draw.choice(["a", "b", 1, None])] = value
        case Sample():
            thing.x = value
        case ModuleType() | SimpleNamespace() | Meter():
            setattr(thing, draw.choice("abcdef"), value)


def drawn_rank(seed):
    draw = random.Random(seed)
    return Rank(**{name: new_value(draw, 3) for name in "abcd"})


@pytest.mark.parametrize("seed", range(20))
def test_after_any_changes_a_replacement_has_the_same_values(seed):
    rank = drawn_rank(seed)
    draw = random.Random(seed)
    for _ in range(3):
        waiting = []
        for _ in range(25):
            for _ in range(draw.choice([0, 0, 1, 1, 4])):
                mutate(rank.script, draw)
            waiting.append(rank.values.capture())
            while waiting and draw.random() < 0.5:  # captures are committed late, or never
                capture = waiting.pop(0)
                if draw.random() < 0.7:
                    rank.held.apply(capture.encode())
                    rank.values.commit(capture)
        rank.send(times=16)  # of many arrays or objects in a container, some are read only now and then
        assert not rank.held.differing(rank.values.committed)
        replacement = drawn_rank(seed)
        assert described(replacement.replace(rank), {}) == described(rank.script, {})
        replacement.held.apply(rank.held.encode())
        rank = replacement


@pytest.mark.parametrize("between", [[1], [1, 3]])
def test_an_entry_that_changes_back_arrives_though_each_commit_lags_by_a_capture(between):
    rank = Rank(entries=[])
    waiting = deque()
    for entries in [1, 2], between, [1, 2], [1, 2], [1, 2], [1, 2]:
        rank.script.entries[:] = entries
        waiting.append((rank.values.capture(), [*map(str, entries)]))
        if len(waiting) > 2:
            capture, expected = waiting.popleft()
            rank.held.apply(capture.encode())
            rank.values.commit(capture)
            assert rank.held.records["entries"].entries == expected


def test_what_never_changes_is_never_captured():
    rank = Rank(data=[{"x": torch.ones(3)} for _ in range(500)], model=Block(), count=0, table=np.ones(5))
    rank.send(times=20)
    assert not rank.held.paths
    rank.script.count += 1
    assert [*rank.values.capture().paths] == ["count"]


def test_a_capture_keeps_its_moment():
    rank = Rank(history=[], total=torch.zeros(2))
    rank.script.history.append(1.0)
    rank.script.total += 1
    capture = rank.values.capture()
    rank.script.history.append(2.0)
    rank.script.total += 1
    rank.values.capture()
    rank.held.apply(capture.encode())
    script = Rank(history=[], total=torch.zeros(2)).replace(rank)
    assert script.history == [1.0]
    assert script.total.tolist() == [1, 1]


def test_objects_stay_the_same_ones_where_they_last():
    def variables():
        return {"meter": Meter(), "total": torch.zeros(2), "counts": np.zeros(2), "seen": Counter(), "model": Block()}

    rank = Rank(**variables())
    rank.send(times=10)
    rank.script.meter.values.append(1)
    rank.script.total.data += 1
    rank.script.counts[1] = 5
    rank.script.seen["a"] += 1
    rank.script.model.calls = 7
    rank.script.loss = rank.script.model.linear.weight.sum()
    rank.send()
    before = variables()
    values = before["meter"].values
    script = Rank(**before).replace(rank)
    assert all(getattr(script, name) is thing for name, thing in before.items())
    assert values == [1]
    assert script.total.tolist() == [1, 1]
    assert script.counts.tolist() == [0, 5]
    assert script.seen == {"a": 1}
    assert script.model.calls == 7
    assert script.loss.item() == rank.script.loss.item()
    assert script.loss.grad_fn is None


def test_nothing_is_written_into_a_data_set():
    def variables():
        rows = [{"x": torch.full((2,), float(index))} for index in range(2000)]
        return {"data": torch.arange(8.0), "rows": rows, "samples": [Sample(index) for index in range(2000)]}

    def read(script, index):
        script.x = script.data[index : index + 2]
        script.row = script.rows[index]
        script.sample = script.samples[index]

    rank = Rank(**variables())
    read(rank.script, 4)
    rank.send()
    replacement = Rank(**variables())
    read(replacement.script, 0)
    script = replacement.replace(rank)
    assert script.x.tolist() == [4, 5]
    assert script.row["x"].tolist() == [4, 4]
    assert script.sample.x == 4
    assert script.data[:2].tolist() == [0, 1]
    assert script.rows[0]["x"].tolist() == [0, 0]
    assert script.samples[0].x == 0


def test_kept_tensors_and_their_views_are_left_alone():
    def new_rank():
        model = nn.Sequential(nn.Linear(2, 2))
        return Rank(
            kept=[*model.parameters()], weights=model.state_dict(), model=model, groups={"all": [model[0].bias]}
        )

    rank = new_rank()
    with torch.no_grad():
        rank.script.model[0].weight += 1
    rank.script.groups["all"].append(3)
    rank.send()
    assert [*rank.held.paths] == ["groups['all']"]
    script = new_rank().replace(rank)
    assert script.groups["all"][0] is script.model[0].bias


def test_outputs_metrics_and_generators_of_libraries_are_restored():
    from torchmetrics import CatMetric, MeanMetric
    from transformers import BatchEncoding
    from transformers.modeling_outputs import CausalLMOutput

    def new_rank():
        generators = [np.random.default_rng(0), np.random.RandomState(0), torch.Generator()]
        generators += map(np.random.Generator, (np.random.Philox(0), np.random.SFC64(0), np.random.MT19937(0)))
        return Rank(mean=MeanMetric(), values=CatMetric(), generators=generators)

    def draw(generators):
        return [torch.rand(1, generator=g) if isinstance(g, torch.Generator) else g.random() for g in generators]

    rank = new_rank()
    for value in 1.0, 2.0:
        rank.script.mean.update(value)
        rank.script.values.update(value)
        rank.script.outputs = CausalLMOutput(loss=torch.tensor(value), logits=torch.ones(2))
        rank.script.batch = BatchEncoding({"ids": torch.tensor([value])})
        draw(rank.script.generators)
        rank.script.copies = deepcopy(rank.script.generators)
        rank.send()
    script = new_rank().replace(rank)
    assert script.mean.compute() == 1.5
    assert script.values.compute().tolist() == [1, 2]
    assert script.outputs.loss == 2
    assert script.outputs[0] == 2
    assert script.batch["ids"] == 2
    assert draw(script.generators) == draw(script.copies) == draw(rank.script.generators)


def test_variables_of_running_functions_are_restored_also_unbound_ones():
    def train(held):
        total = 0
        values = OwnValues(lambda: {"train()": dict(objects.running_frames())[train.__qualname__ + "()"]}, set)
        values.begin()
        if held is not None:
            assert values.restore(held, CPU, ["train().total", "train().last"]) == []
        else:
            total += 5
            last = [total]
            held = RankValues()
            held.apply(values.capture().encode())
        return held, total, last

    assert train(train(None)[0])[1:] == (5, [5])


def test_a_replacement_sends_only_what_differs_from_the_restored_values():
    rank = Rank(history=[], count=0, other=0)
    rank.script.history += [1.0, 2.0]
    rank.script.count = 2
    rank.send()
    replacement = Rank(history=[], count=0, other=0)
    replacement.script.other = 1
    replacement.replace(rank)
    assert not replacement.values.committed.differing(rank.held)
    assert [*replacement.values.capture().paths] == ["other"]


def test_what_cannot_be_set_is_returned():
    rank = Rank()
    rank.script.steps = [print, 1]
    rank.script.count = 1
    rank.send()
    assert Rank().values.restore(rank.held, CPU, ["steps", "count", "unknown"]) == ["steps", "unknown"]


def test_ranks_differ_by_their_values_and_not_by_their_histories():
    first, second = Rank(history=[], seen=set()), Rank(history=[], seen=set())
    for value in range(600):
        first.script.history.append(value)
        first.script.seen.add(-value)
        first.send()
    second.script.history += range(600)
    second.script.seen |= first.script.seen
    second.script.count = 1
    second.send()
    assert first.held.differing(second.held) == {"count"}
    second.script.history[300] = 0
    second.send()
    assert first.held.differing(second.held, ["history", "seen"]) == {"history"}


def odd_values():
    class Lazy:
        def __getattribute__(self, name):
            raise RuntimeError(name)

    class Strict(dict):
        __iter__ = __len__ = __getitem__ = __eq__ = __bool__ = None

    class Rows(list):
        __iter__ = __len__ = __getitem__ = __eq__ = __bool__ = None

    class Ids(set):
        __iter__ = __len__ = __eq__ = __bool__ = None

    with torch.inference_mode():
        inferred = torch.ones(2)
    freed = torch.ones(2)
    freed.untyped_storage().resize_(0)
    nested = []
    for _ in range(2000):
        nested = [nested]
    cyclic = nn.Sequential(nn.ReLU())
    cyclic[0].model = cyclic
    named = SimpleNamespace()
    vars(named)[1] = []
    tensors = [inferred, freed, torch.eye(2).to_sparse(), torch.ones(2, device="meta"), torch.ones(2).cfloat().conj()]
    tensors += [torch.ones(2).to(torch.float8_e4m3fn), torch.ones(1).expand(1 << 40), torch.ones(0, 3)]
    arrays = [np.array([{}]), np.zeros(2, "M8[s]"), np.zeros(2, [("a", "f4", 2)]), np.array(["ü"]), np.array(1.0)]
    simple = [re.I | re.M, slice(torch.ones(1)), np.str_("a"), np.zeros(1, [("a", "O")])[0], "\ud800", float("inf")]
    containers = [Strict(a=[]), Rows([[]]), Ids({1}), {torch.ones(1): [], np.float32(1): []}, {Meter()}, nested]
    others = [Lazy(), Lazy, nn.LazyLinear(2), cyclic, named, random.SystemRandom(), weakref.proxy(Meter()), Mock()]
    return [*tensors, *arrays, *simple, *containers, *others]


def test_no_value_makes_a_capture_or_a_restore_fail():
    def variables(prefix):
        return {f"{prefix}{number}": value for number, value in enumerate(odd_values())}

    rank = Rank(**variables("old"), all=odd_values(), count=0)
    vars(rank.script).update(variables("new"), listed=odd_values(), count=1)
    rank.send(times=20)
    replacement = Rank(**variables("old"), all=odd_values(), count=0)
    assert "count" not in replacement.values.restore(rank.held, CPU)
    assert replacement.script.count == 1
    assert replacement.script.new4.tolist() == [1, 1]


# -- limits ----------------------------------------------------------------------------------------------------------


def test_only_lasting_values_are_named_as_too_large():
    rank = Rank(average=torch.zeros(1000, 100), table=np.zeros(100_000), frozen=torch.zeros(100_000), outputs=[])
    for _ in range(20):
        rank.script.average.data += 1
        rank.script.table += 1
        rank.script.logits = torch.zeros(100_000)
        rank.send()
        rank.script.logits /= 2
        rank.send()
    rank.script.outputs.append(rank.script.logits + 1)
    rank.send()
    assert sorted(rank.values.too_large) == ["average", "outputs[0]", "table"]
    assert sorted(rank.held.left_out) == ["average", "logits", "outputs[0]", "table"]
    del rank.script.logits
    rank.send()
    assert "logits" not in rank.held.left_out


def test_the_smallest_changes_come_first():
    rank = Rank(average=[torch.zeros(50_000) for _ in range(10)], count=0)
    for _ in range(3):
        torch._foreach_add_(rank.script.average, 1)
        rank.script.count += 1
        assert len(rank.send()) <= outbox.CAPTURE_BYTES_MAX
    assert len(rank.values.too_large) == 5
    assert len(rank.held.paths) == 6


def test_beyond_the_limit_for_all_the_largest_value_goes(monkeypatch):
    monkeypatch.setattr(outbox, "TOTAL_BYTES_MAX", 50_000)
    rank = Rank(rows=[], losses=[])
    for step in range(600):
        rank.script.rows.append({"step": step})
        rank.script.losses.append(step)
        rank.send()
        assert rank.held.size <= 50_000
    assert [*rank.values.too_large] == ["rows"]
    assert [*rank.held.paths] == ["losses"]


@pytest.mark.parametrize("compare", [lists.begins_with_ids, lists._has_ids], ids=["here", "without the known layout"])
def test_a_change_in_the_middle_of_a_long_list_is_found_at_once(compare, monkeypatch):
    monkeypatch.setattr(holders, "begins_with_ids", compare)
    rank = Rank(table=[0] * 8000, losses=[])
    rank.script.losses += [0.5] * 5000
    rank.send(times=10)
    for position, value in (3000, 0.0), (7, torch.ones(())), (7900, False):  # some are equal to the old one
        rank.script.table[position] = value
        rank.script.losses[position // 2] = 1.5
        rank.script.losses.append(0.5)
        rank.send()
        replacement = Rank(table=[0] * 8000, losses=[])
        assert described(replacement.replace(rank), {}) == described(rank.script, {})
        assert replacement.values.compared_in_part() == []


def test_a_change_in_a_longer_container_is_found_in_turn_and_frequent_ones_are_named():
    def new_rank():
        return Rank(table=dict.fromkeys(range(5000), 0.0), meters=[Meter() for _ in range(100)], huge=[0.0] * 50_000)

    rank = new_rank()
    rank.script.table[2500] = 1.0
    rank.script.meters[50].sum = 1.0
    rank.send(times=110)
    rank.script.table[10] = 2.0
    rank.script.meters[10].sum = 2.0
    rank.send()
    script = new_rank().replace(rank)
    assert sum(script.table.values()) == 3
    assert sum(meter.sum for meter in script.meters) == 3
    for step in range(3):
        rank.script.huge[::100] = [step + 0.5] * 500
        rank.send()
    assert [*rank.values.too_large] == ["huge"]


def test_a_layer_of_a_deep_model_is_followed_at_once():
    rank = Rank(model=nn.Sequential(*(Block() for _ in range(200))))
    for layer in 30, 199, 0:
        rank.send(times=50)
        rank.script.model[layer].calls = 1
        assert [*map(objects.readable, rank.values.capture().paths)] == [f"model.{layer}.calls"]


def with_length(form, length):
    """A value, and a function that changes its middle in place."""
    middle = length // 2 + 1

    def set_entry(value):
        value[middle] = 7

    def swap_member(members):
        members.remove(middle)
        members.add(-1)

    return {
        "list": ([0] * length, set_entry),
        "deque": (deque([0] * length), set_entry),
        "dict": (dict.fromkeys(range(length), 0), set_entry),
        "set": ({*range(length)}, swap_member),
        "array": (np.zeros(length), set_entry),
        "tensor": (torch.zeros(length), set_entry),
        "arrays": ([np.zeros(1) for _ in range(length)], lambda arrays: arrays[middle].fill(7)),
        "attributes": (
            SimpleNamespace(**{f"a{number}": np.zeros(1) for number in range(min(length, 50))}),
            lambda holder: holder.a1.fill(7),
        ),
        "rows": ([{"loss": 0} for _ in range(length)], lambda rows: rows[middle].update(loss=7)),
    }[form]


@pytest.mark.parametrize("is_new", [False, True])
@pytest.mark.parametrize("form", ["list", "deque", "dict", "set", "array", "tensor", "arrays", "attributes", "rows"])
def test_a_replacement_has_the_last_change_or_the_variable_is_named(form, is_new):
    has_parts = form in ("arrays", "rows", "attributes")
    for length in (5, 30, 100, 1100) if has_parts else (5, 100, 1100, 9000, 70_000):
        value, change = with_length(form, length)
        rank = Rank() if is_new else Rank(value=value)
        rank.script.value = value
        rank.send(times=12)
        change(value)
        rank.send()
        replacement = Rank() if is_new else Rank(value=with_length(form, length)[0])
        script = replacement.replace(rank)
        named = [*replacement.values.compared_in_part(), *rank.held.left_out]
        assert length > 5 or not named
        assert named or described(script, {}) == described(rank.script, {}), length
        assert all(path.startswith("value") for path in named)


def test_a_capture_for_a_checkpoint_compares_all_entries():
    rank = Rank(table=dict.fromkeys(range(5000), 0), meters=[Meter() for _ in range(100)])
    rank.script.table[2500] = 1
    rank.script.meters[50].sum = 1.0
    assert {*rank.values.capture(is_limited=False).paths} == {"table", "meters[50].sum"}


def test_a_tensor_that_is_transposed_in_place_has_changed():
    rank = Rank(table=torch.arange(4.0).view(2, 2))
    rank.script.table.t_()
    assert [*rank.values.capture().paths] == ["table"]


def test_no_object_is_kept_alive():
    rank = Rank(model=Block(), state={"weights": [torch.zeros(100_000)]})
    rank.script.batch = {"x": torch.zeros(100_000), "loss": torch.zeros(1)}
    rank.send(times=30)
    script = rank.script
    references = [*map(weakref.ref, (script.model, script.state["weights"][0], *script.batch.values()))]
    gc.disable()
    try:
        del script.model, script.state, script.batch
        assert [reference() for reference in references] == [None] * 4
    finally:
        gc.enable()


def message(*rows, data=b""):
    text = json.dumps([False, [], [], rows]).encode()
    return len(text).to_bytes(4) + text + data


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\0\0\0\2{}",
        b"\xff" * 9,
        message(["a"]),
        message(["a", '"","a"', False, "[]", 1 << 60, None, [], 0]),
        message(["a", '"","a"', False, "[]", 1, [-1], ["1"], 0]),
        message(["a", '"","a"', False, "[]", 1, None, [1], 0]),
        message(["a", '"","a"', False, "[]", 0, None, [], 5], data=b"1234"),
        message(["b", '"","b"', False, "[]", 0, None, [], 0], ["a", '"","a"', False, "[]", 3, [2], ["1"], 0]),
    ],
)
def test_nonsense_is_refused_whole(data):
    values = RankValues()
    with pytest.raises(ProtocolError):
        values.apply(data)
    assert not values.paths


# -- costs -----------------------------------------------------------------------------------------------------------


def cost_of_steps(rank, train):
    """Lines of Python and bytes of 64 steps."""
    for _ in range(100):
        train(rank.script)
        rank.send()
    lines = size = 0

    def count(*_):
        nonlocal lines
        lines += 1
        return count

    gc.collect()  # or the finalizers of other tests' objects would count
    before = sys.gettrace()
    sys.settrace(count)
    try:
        for _ in range(64):
            train(rank.script)
            size += len(rank.send())
    finally:
        sys.settrace(before)
    return lines, size


def test_a_step_after_a_million_costs_as_much_as_an_early_one():
    def train(script):
        script.losses.append(0.5)
        script.by_step[len(script.by_step)] = 0.5
        script.rows.append({"loss": 0.5})

    def cost_after(steps):
        rank = Rank(losses=[], by_step={}, rows=[])
        for _ in range(10):
            rank.script.losses += [0.5] * (steps // 10)
            rank.script.by_step |= {len(rank.script.by_step) + index: 0.5 for index in range(200 + steps // 1000)}
            rank.script.rows += [{"loss": 0.5} for _ in range(110 + steps // 10_000)]
            rank.send()
        costs = cost_of_steps(rank, train)
        assert len(rank.held.records["losses"].entries) == steps + 164
        assert rank.held.left_out == []
        return costs

    (early_lines, early_size), (late_lines, late_size) = cost_after(4000), cost_after(1_000_000)
    assert late_lines < 1.1 * early_lines
    assert late_size < 1.2 * early_size


def test_neither_the_data_set_nor_the_depth_of_the_model_counts():
    def train(script):
        script.count += 1
        script.model.training = not script.model.training

    def lines_with(rows, layers):
        model = nn.Sequential(*(Block() for _ in range(layers)))
        data = [{"x": torch.ones(2)} for _ in range(rows)]
        rank = Rank(kept=[*model.parameters()], model=model, data=data, teacher=deepcopy(model), count=0)
        return cost_of_steps(rank, train)[0]

    assert max(lines_with(100, 60), lines_with(1000, 4), lines_with(20_000, 4)) < 1.5 * lines_with(100, 4)


def test_a_key_that_is_an_id_stands_for_the_object_of_each_process():
    def new_rank():
        weight = nn.Parameter(torch.ones(2))
        meter = Meter()
        return Rank([weight], weight=weight, meter=meter, sums={id(weight): 0.0, id(meter): 0.0, 7: 0.0}, seen=set())

    failed = new_rank()
    failed.script.sums.update(zip(failed.script.sums, (1.0, 2.0, 3.0), strict=True))
    failed.script.seen.add(id(failed.script.weight))
    failed.send()
    script = new_rank().replace(failed)
    assert script.sums == {id(script.weight): 1.0, id(script.meter): 2.0, 7: 3.0}
    assert id(failed.script.weight) not in script.seen


def test_ranks_that_index_their_objects_by_id_have_the_same_values():
    ranks = [Rank(meter=Meter(), names=None) for _ in range(2)]
    for rank in ranks:
        rank.script.names = {id(rank.script.meter): "meter"}
        rank.send()
    assert "names" in ranks[0].held.paths
    assert not ranks[0].held.differing(ranks[1].held, {"names"})


def test_the_paths_in_which_ranks_differ_do_not_grow_with_the_steps(monkeypatch):
    monkeypatch.setattr(rank_snapshots, "DELETED_PATHS_MAX", 5)
    own, neighbour = ranks = [Rank(losses={}, seen=None) for _ in range(2)]
    snapshots = rank_snapshots.RankSnapshots(Mock(), None, own.values)
    snapshots.schedules = SimpleNamespace(note=list)
    ring = neighbour_notes.Neighbours([1], [1])
    for step in range(40):
        for number, rank in enumerate(ranks):
            rank.script.seen = number
            rank.script.losses.clear()
            rank.script.losses[step] = torch.tensor(float(number))
        note = neighbour_notes.joined(b"", neighbour_notes.joined(b"", neighbour.send()))
        snapshots._pending = rank_snapshots.PendingSnapshot(
            None, own.values.capture(), b"", ring, [1], [True, True], {1: note}
        )
        snapshots.commit()
    assert snapshots.differing == {"seen", *(f"losses[{step}]" for step in range(34, 40))}


def test_a_librarys_module_starts_over_as_a_whole_if_no_survivor_has_its_large_weights():
    rank = Rank(average=torch.optim.swa_utils.AveragedModel(nn.Linear(1000, 100)), count=0)
    rank.script.count += 1
    rank.script.average.update_parameters(nn.Linear(1000, 100))
    rank.send(times=20)
    assert rank.values.drop_incomplete_modules(rank.held, of_survivor=rank.held) == []
    assert rank.values.drop_incomplete_modules(rank.held, of_survivor=RankValues()) == ["average"]
    assert [*rank.held.paths] == ["count"]


def test_a_class_that_is_first_seen_after_the_baseline_gets_its_attributes():
    def define():
        return type("Callback", (), {"__module__": Meter.__module__, "calls": 0})

    failed, new = Rank(), Rank()
    failed.script.Callback, new.script.Callback = define(), define()
    failed.script.Callback.calls = 3
    failed.send()
    assert new.replace(failed).Callback.calls == 3


def test_a_ranks_own_large_tensor_reaches_its_replacement_and_one_that_all_have_is_not_written(tmp_path, monkeypatch):
    monkeypatch.setenv(RUN_FOLDER_VARIABLE, str(tmp_path))
    *ranks, new = (Rank(bank=torch.zeros(100_000), average=torch.zeros(100_000)) for _ in range(3))
    changes = Changes(ScriptState.SHARE)
    reviewers = [LargeValues(MainValues(dict, set), partial(changes.read, {"": rank.script}, ())) for rank in ranks]
    for _ in range(3):
        for number, (rank, reviewer) in enumerate(zip(ranks, reviewers, strict=True), 1):
            rank.script.bank[number] += 1
            rank.script.average += 1
            rank.send()
            reviewer.of_rank = rank.values
        reports = [reviewer.report(has_ranks=True) for reviewer in reviewers]
        gathers = [Mock(side_effect=InterruptedError) for _ in ranks]
        for reviewer, gather in zip(reviewers, gathers, strict=True):
            with suppress(InterruptedError):
                reviewer.review(reports, gather)
        rows = [gather.call_args.args[0] for gather in gathers if gather.called]
        for rank, reviewer in zip(ranks, reviewers, strict=True):
            if reviewer.review(reports, Mock(return_value=rows)):
                rank.send()
        assert torch.equal(new.replace(ranks[1]).bank, ranks[1].script.bank)
    assert ranks[1].values.too_large == {"average"}
    assert "average" not in ranks[1].held.paths


def test_a_full_comparison_names_the_captured_values_in_which_quick_ones_have_missed_a_change():
    rank = Rank(table=dict.fromkeys(range(20_000), 0.0), losses=[])
    rank.script.table[20_000] = 0.0
    rank.send(3)
    rank.script.losses.append(1.0)
    assert rank.values.missed_changes() == []
    rank.script.table[10_000] = 1.0
    assert rank.values.missed_changes() == ["table"]
