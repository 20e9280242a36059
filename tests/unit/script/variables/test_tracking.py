"""What a script changes is set back, and arrives in a process that has only run its setup."""

import gc
import io
import os
import sys
import weakref
from functools import partial
from types import ModuleType

import pytest
import torch
from torch import nn

from elaswave.base.device import CPU
from elaswave.script.variables import names, objects
from elaswave.script.variables.tracking import nodes, tracker, transfer
from elaswave.script.variables.tracking.tracker import DATA, Tracker
from elaswave.script.variables.tracking.transfer import Decoder, Lacking
from elaswave.state.checkpoint import saved_values

SETUP = """
import collections, copy, dataclasses, decimal, enum, fractions, functools, math, pathlib, random, types, typing
import numpy as np, torch, library
from os import getpid
from torch import nn
from torch.optim import lr_scheduler, swa_utils
from torch.utils.data import Subset, TensorDataset

@dataclasses.dataclass(frozen=True, slots=True)
class Record:
    step: int
    loss: float

class Pair(typing.NamedTuple):
    left: object
    right: object

class Mode(enum.Flag):
    WARM = 1
    FAST = 2

class Options:
    shared = 1

class Table(dict):
    def __init__(self):
        self.__dict__ = self

def double(module, inputs, output):
    return 2 * output

def scaled_by(factor):
    return lambda x: factor * x

torch.manual_seed(0)
net = nn.Sequential(nn.Linear(2, 2), nn.Dropout(0.5), nn.BatchNorm1d(2))
net.options = Options()
optimizer = torch.optim.SGD(net.parameters(), lr=1.0)
data = Subset(TensorDataset(torch.zeros(3000)), [*range(3000)])
data.dataset.transform = types.SimpleNamespace(strength=0)
data.cache = {}
x, held, history, queue = torch.ones(2, 2), None, [], collections.deque([1, 2], 2)
table, order, todo, done = dict.fromkeys(range(2000), 0), {"a": 1, "b": 2}, [0.5], []
samples = [{"label": 0} for _ in range(2000)]
large, counts, numbers = torch.zeros(1 << 12), np.zeros(1 << 12), iter(range(9))
"""
LIBRARY = """
import functools

class Meter:
    def add(self): return 1
    def read_file(self): return 2

class Result: pass

def _rate(factor, step): return factor * step
def schedule(factor): return functools.partial(_rate, factor)
def scaled_by(factor): return lambda x: factor * x
def measure(): return Result()
def load(): return lambda: 3
"""


class Script:
    """A process that has run `SETUP`, and has compiled a body."""

    def __init__(self, monkeypatch, body=""):
        for name in ("library", "unused_library"):
            monkeypatch.setitem(sys.modules, name, library := ModuleType(name))
            exec(LIBRARY, vars(library))
        self.module = ModuleType("tracked_script")
        self.module.__file__ = __file__
        monkeypatch.setitem(sys.modules, "tracked_script", self.module)
        objects._names_of_modules.cache_clear()
        self.run(SETUP + f"def body():\n    global held\n    {body or 'pass'}\n")
        weights = [*self.module.net.parameters()]
        self.tracker = Tracker(
            {DATA: [self.module.data], "": self.module},
            [*weights, self.module.optimizer.state],
            lambda: {weight.untyped_storage().data_ptr() for weight in weights},
        )

    def run(self, code):
        exec(code, vars(self.module))

    def __getitem__(self, expression):
        return eval(expression, vars(self.module))

    def step(self, code="body()", **options):
        self.tracker.run += 1
        self.run(code)
        self.tracker.scan(**options)
        return self.tracker.snapshot()

    def saved(self, *snapshots):
        return through_file(transfer.encode(self.tracker, snapshots))

    def load(self, saved):
        def refuse(path):
            raise PermissionError(path)

        self.decoder = Decoder(self.tracker, saved, CPU, lambda path: Lacking(partial(refuse, path)))
        return [(self.decoder.apply(changes), self.step("pass"))[1] for changes in saved["changes"]]


def through_file(values):
    saved_values.saver(values)(file := io.BytesIO())
    return saved_values.restored(torch.load(io.BytesIO(file.getvalue()), weights_only=True))


CHANGES = {
    "nested": ("net.options.scale = 3; Options.shared = 2", "getattr(net.options, 'scale', 0), Options.shared"),
    "mode": ("net.eval(); net[1].p = 0.1", "net[1].training, net[1].p"),
    "buffer": ("net[2].running_mean.data += 1", "net[2].running_mean.tolist()"),
    "frozen": ("net[0].bias.requires_grad_(False)", "net[0].bias.requires_grad"),
    "options": (
        "for held in optimizer.param_groups: held['lr'] /= 2",
        "held is optimizer.param_groups[0] and held['lr']",
    ),
    "transform": ("data.dataset.transform.strength += 1", "data.dataset.transform.strength"),
    "module": ("net.insert(1, nn.Dropout(0.25))", "str(net)"),
    "hook": (
        "held = net[0].register_forward_hook(double)",
        "net[0](x).tolist(), held and held.hooks_dict_ref() is net[0]._forward_hooks",
    ),
    "gradient's hook": (
        "net[0].bias.register_hook(lambda g: 3 * g)",
        "torch.autograd.grad(net[0].bias.sum(), net[0].bias)[0].tolist()",
    ),
    "records": ("history.extend([Record(1, 0.5), Pair(Mode(3), {Record(2, 1.0)})])", "repr(history)"),
    "numbers": (
        "held = fractions.Fraction(1, 3), decimal.Decimal('0.1'), pathlib.PurePath('a'), np.int8(1)",
        "repr(held)",
    ),
    "containers": (
        "held = collections.defaultdict(Options, a=collections.deque([1], 4))",
        "held and (held['a'].maxlen, type(held['b']).__name__)",
    ),
    "own table": ("held = Table(); held.rate = 1", "held and (held['rate'], vars(held) is held)"),
    "shared": (
        "held = [[]] * 2 + [net[0].weight, history]; held.append(held)",
        "held and (held[0] is held[1], held[2] is net[0].weight, held[3] is history, held[4] is held)",
    ),
    "copy": (
        "held = copy.deepcopy(net).eval(); held[0].bias.data += 1",
        "held and (held(x).tolist(), held[0].bias.requires_grad)",
    ),
    "average": (
        "held = swa_utils.AveragedModel(net, multi_avg_fn=swa_utils.get_ema_multi_avg_fn(0.5)); "
        "held.update_parameters(net)",
        "held and (held.update_parameters(net), held.n_averaged.item(), held.module[0].bias.tolist())",
    ),
    "scheduler": (
        "held = lr_scheduler.LambdaLR(optimizer, lambda n: 0.5**n); optimizer.step()",
        "held and (optimizer.step(), held.step(), optimizer.param_groups[0]['lr'])",
    ),
    "closures": (
        "held = scaled_by(3), functools.partial(max, 5), net[0].forward, torch.tanh",
        "held and (held[0](2), held[1](2), held[2](x).tolist(), held[3])",
    ),
    "a library's": (
        "held = library.schedule(2), library.scaled_by(3), library.Meter().add, library.measure(), library, np",
        "held and (held[0](2), held[1](2), held[2](), type(held[3]).__name__, held[4].__name__, held[5].__name__)",
    ),
    "imports": (
        "global text; import json as text; from library import Meter as Kind; held = Kind",
        "held and (held.__name__, text.dumps(1))",
    ),
    "generators": (
        "held = random.Random(1), np.random.default_rng(1), torch.Generator().manual_seed(1)",
        "held and (held[0].random(), held[1].random(), torch.rand(1, generator=held[2]).item())",
    ),
    "order": ("order['a'] = order.pop('a'); queue.append(3)", "[*order], [*queue]"),
    "moved": ("done.append(todo.pop())", "[*todo], [*done]"),
    "middle": (
        "table[7] += 1; data.indices[7] = 0; large.data[2000] += 1; counts[2000] += 1",
        "table[7], data.indices[7], large.sum().item(), counts.sum()",
    ),
}


@pytest.mark.parametrize(("body", "shown"), CHANGES.values(), ids=CHANGES)
def test_a_change_is_set_back_and_reaches_another_process(body, shown, monkeypatch):
    script = Script(monkeypatch, body)
    initial = script[shown]
    before, after = script.tracker.snapshot(), script.step()
    saved = script.saved(before, after)
    changed = script[shown]
    assert changed != initial
    assert script.tracker.put_back(before) == []
    assert script[shown] == initial

    other = Script(monkeypatch, body)
    before, after = other.load(saved)
    saved_again = other.saved(after)
    assert (other[shown], other.decoder.lost) == (changed, [])
    other.tracker.put_back(before)
    assert other[shown] == initial

    third = Script(monkeypatch, body)
    third.load(saved_again)
    assert third[shown] == changed


@pytest.mark.parametrize(
    ("make", "draw"),
    [
        ("random.Random(0)", "gauss()"),
        ("np.random.RandomState(0)", "normal()"),
        *((f"np.random.Generator(np.random.{name}(0))", "random(dtype='f4')") for name in transfer.BIT_GENERATORS),
    ],
)
def test_each_draw_is_seen_also_one_from_a_generator_s_cache(make, draw, monkeypatch):
    script = Script(monkeypatch)
    script.step(f"held = {make}")
    snapshots = [script.step(f"history.append(held.{draw})") for _ in range(4)]
    for snapshot, expected in zip(snapshots, script["history[1:]"], strict=False):
        script.tracker.put_back(snapshot)
        assert script[f"held.{draw}"] == expected


def test_a_closure_shares_its_variable_with_the_running_function(monkeypatch):
    def main(saved):
        scale, held = 1, []

        def make():
            held.append(lambda: scale)

        tracker = Tracker({"main()": sys._getframe()}, (), set)
        if saved is None:
            make()
            tracker.scan()
            return transfer.encode(tracker, [tracker.snapshot()])
        Decoder(tracker, saved, CPU, lambda _: None).apply(saved["changes"][0])
        scale = 2
        return held[0]()

    assert main(main(None)) == 2


def test_a_large_array_is_copied_once_it_is_known_to_change(monkeypatch):
    monkeypatch.setattr(tracker, "BASELINE_BYTES_MAX", 0)
    script = Script(monkeypatch, "large.data.add_(1)")
    first, second, third = script.tracker.snapshot(), script.step(), script.step()
    saved = script.saved(first, second, third)
    assert (script.tracker.put_back(second), script["large.max()"]) == ([], 1)
    assert script.tracker.put_back(first) == ["large"]

    other = Script(monkeypatch)
    for value, snapshot in enumerate(other.load(saved)):
        assert (other.tracker.put_back(snapshot), other["large.min()"]) == ([], value)


def test_a_change_in_the_middle_whose_time_is_unknown_stays_and_later_ones_are_set_back(monkeypatch):
    script = Script(monkeypatch, "table[7] += 1; table[len(table)] = 0; samples[7]['label'] += 1")
    script.step()
    unsure, _ = script.step(), script.step()
    script.tracker.put_back(unsure)
    assert {node.path for node in unsure.unsure} == {"table", "samples"}
    assert script["table[7], len(table), samples[7]['label']"] == (3, 2002, 3)
    known, _ = script.tracker.snapshot(), script.step()
    script.tracker.put_back(known)
    assert (script["table[7], samples[7]['label']"], known.unsure) == ((3, 3), set())
    saved = script.saved(known)
    (other := Script(monkeypatch)).load(saved)
    assert other["table[7], len(table), samples[7]['label']"] == (3, 2002, 3)


def test_what_loading_has_changed_is_not_passed_on_but_the_clearing_of_a_cache_is(monkeypatch):
    def loaded_after(body):
        script = Script(monkeypatch)
        script.run("data.cache.update(dict.fromkeys(range(2000))); data.position = 5")
        script.tracker.scan_data(is_of_loading=True)
        assert not script.tracker.has_other_data
        saved = script.saved(script.step(body))
        assert script.tracker.has_other_data
        (other := Script(monkeypatch)).run("data.cache['own'] = 1")
        other.tracker.scan_data(is_of_loading=True)
        other.load(saved)
        return other["[*data.cache], hasattr(data, 'position'), data.level"]

    assert loaded_after("data.level = 1; data.cache[-1] = None") == (["own"], False, 1)
    assert loaded_after("data.level = 2; data.cache.clear()") == ([], False, 2)


def test_what_cannot_be_carried_counts_only_where_it_is_needed(monkeypatch, tmp_path):
    script = Script(monkeypatch, f"held = open(r'{tmp_path}/log', 'w'); held.close(); history.append(iter([1]))")
    before, after = script.tracker.snapshot(), script.step()
    saved = script.saved(after)
    assert script.tracker.put_back(script.step("pass")) == []
    moved = script.saved(script.step("next(numbers)"))
    assert script.tracker.put_back(before) == ["numbers"]

    (other := Script(monkeypatch)).load(saved)
    assert (other["held"], other.decoder.lost) == (None, [])
    with pytest.raises(PermissionError, match="history"):
        other["next(history[0])"]
    (other := Script(monkeypatch)).load(moved)
    assert other.decoder.lost == ["numbers"]


@pytest.mark.parametrize(
    "row",
    [
        ["name", "os", "system"],
        ["name", "builtins", "eval"],
        ["name", "torch", "load"],
        ["name", "torch", "from_file"],
        ["name", "torch", "import_ir_module"],
        ["name", "torch.nn.modules.module", "warnings.warn"],
        ["name", "torch.utils.data.datapipes.utils.decoder", "basichandlers"],
        ["name", "subprocess", "Popen"],
        ["name", "tracked_script", "getpid"],
        ["name", "library", "load"],
        ["name", "library", "Result"],
        ["name", "library", "Meter.read_file"],
        ["name", "unused_library", "Meter"],
        ["path", ["getpid"], "builtin_function_or_method"],
        ["path", ["pathlib"], "module"],
        ["module", "os", False],
        ["module", "unused_library", False],
        ["object", [2]],
        ["function", names.name_of_code(os.makedirs), "f", None, None, None],
        ["function", "library.load"],
        ["function", "library.load()"],
        ["function", "library.Meter.read_file"],
    ],
    ids=lambda row: " ".join(map(str, row[:3])) if type(row[1]) is str else row[0],
)
def test_a_stored_file_can_name_only_what_the_script_refers_to(row, monkeypatch):
    script = Script(monkeypatch, "library.Meter().add(), library.measure()")
    if row[0] == "function" and len(row) == 2:
        row = ["function", names.name_of_code(script[row[1]]), "f", None, None, None]
    rows = [["path", [""], "module"], row, ["name", "unused_library", "Meter"]]
    changes = [[[([0], {"held": [1]}, None, ([], []))], [], []]]
    script.load(through_file({"origins": [(0, "held")], "rows": rows, "changes": changes}))
    assert type(script["held"]) is Lacking


def test_a_view_of_the_weights_is_never_written(monkeypatch):
    script = Script(monkeypatch, "held = net[0].weight.detach()")
    before, _ = script.step(), script.step("net[0].weight.data.fill_(7)")
    assert (script.tracker.put_back(before), script["net[0].weight.min()"]) == ([], 7)


def test_a_step_reads_neither_the_model_nor_the_history_and_keeps_no_garbage(monkeypatch):
    script = Script(monkeypatch, "history.append(Record(1, 0.5)); held = Options(); held.itself = held")
    script.step("net.extend(nn.Tanh() for _ in range(200)); history += [Record(0, 0.0) for _ in range(5000)]")
    script.step()
    script.step()
    garbage, num_nodes, reads = weakref.ref(script["held"]), len(script.tracker.nodes), []
    monkeypatch.setattr(
        nodes.Node, "read", lambda node, read=nodes.Node.read, **how: reads.append(1) or read(node, **how)
    )
    for _ in range(20):
        script.step()
    gc.collect()
    assert (garbage(), len(script.tracker.nodes)) == (None, num_nodes)
    assert len(reads) < 20 * 40
    assert isinstance(script["net[-1]"], nn.Tanh)
