"""Small scripts, each of which changes one thing in its steps on which the weights depend; most try to fool a skip.

As a program, it trains the named cases in forks, resumes each from step 28 of 40, and prints the outcomes as JSON.
"""

import gc
import json
import os
import sys
import textwrap
import threading
import traceback
import types
from pathlib import Path
from typing import NamedTuple

RESUMED_STEP = 28
INSPECTED_EVERY = 4
TEMPLATE = """\
import array, collections, copy, ctypes, dataclasses, functools, hashlib, itertools, os, queue, random, sqlite3
import numpy as np, torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset, random_split
import elaswave as ew
torch.manual_seed(0)
x = torch.randn(48, 8)
loader = DataLoader(TensorDataset(x, x[:, :4]), 8, shuffle=True)
other = DataLoader(x[:32], 8, shuffle=True)
model = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5)
f, kept = 1.0, []
{setup}
with ew.join(ew.load_config(None, ["--run.progress=false"])) as job:
    job.keep(model, optimizer, *kept)
    for {target} in {steps}:
        n = step.number
{before}
        for a, b in step:
            loss = nn.functional.mse_loss(model(a), b) * f
            loss.backward()
            step.log(loss=loss)
        optimizer.step()
{after}
    weights = b"".join(parameter.detach().numpy().tobytes() for parameter in model.parameters())
    print("bits", hashlib.sha256(weights).hexdigest()[:12], flush=True)
"""
STEPS = 'job.steps(loader, batches_per_step=int(os.environ.get("BATCHES", 1)), steps=int(os.environ.get("STEPS", 40)))'
FIRST = 1  # steps that a resumed run replays: the first alone,
ONCE = FIRST + INSPECTED_EVERY  # also those between the two inspections around step 10,
ALL = RESUMED_STEP  # or all


class Case(NamedTuple):
    replayed: int
    after: str = ""
    setup: str = ""
    before: str = ""
    target: str = "step"
    steps: str = "{}"

    def script(self):
        blocks = {name: textwrap.indent(getattr(self, name), " " * 8) for name in ("before", "after")}
        return TEMPLATE.format(setup=self.setup, target=self.target, steps=self.steps.format(STEPS), **blocks)


BY_COUNT = "f = 1 + i / 100"
BY_NEXT = "f = 1 + next(c) / 100"
BY_CALL = "f = 1 + up() / 100"
SILENT_BAR = "from tqdm import tqdm\nsink = open(os.devnull, 'w')"
TABLE = "import pandas\nc = pandas.DataFrame({'w': np.arange(50) / 999, 'name': [*map(str, range(50))]})"


def by_next(replayed: int, loop: str) -> Case:
    """`loop` yields a number and a step, 40 times."""
    setup = f"def wrap(steps):\n{textwrap.indent(loop, ' ')}\n next(steps, None)"
    return Case(replayed, BY_COUNT, setup, target="i, step", steps="wrap({})")


CASES = {
    # -- values
    "plain": Case(FIRST),
    "next_in_range": by_next(FIRST, "for k in range(80, 0, -2): step = next(steps); yield k, step"),
    "next_in_ranges": by_next(  # the inner loop's first end is new code
        ONCE, "for j in range(8):\n for k in range(5): step = next(steps); yield 7 * j + k, step"
    ),
    "next_in_bar": by_next(
        FIRST, f"{SILENT_BAR}\nfor j, k in enumerate(tqdm(range(40), file=sink)): step = next(steps); yield j + k, step"
    ),
    "next_in_count": by_next(
        FIRST, "for k, _ in zip(itertools.count(5), range(40)): step = next(steps); yield k, step"
    ),
    "next_in_while": by_next(FIRST, "k = 0\nwhile k < 40: step = next(steps); yield k, step; k += 1"),
    "counter": Case(FIRST, "k += 1; f = 1 + k / 100", "k = 0"),
    "back_to_start": Case(FIRST, "k = (k + 1) % 14; f = 1 + k / 100", "k = 0"),
    "previous_step": Case(INSPECTED_EVERY, "last = step", "last = None", "if last: f = 1 + last['loss']"),
    "closure": Case(
        FIRST, BY_CALL, "def make():\n k = 0\n def up():\n  nonlocal k\n  k += 1\n  return k\n return up\nup = make()"
    ),
    "class_attribute": Case(FIRST, "K.k += 1; f = 1 + K.k / 100", "class K: k = 0"),
    "enumerate": Case(FIRST, BY_COUNT, target="i, step", steps="enumerate({}, 5)"),
    "enumerate_frozen": Case(FIRST, BY_COUNT, "import gc", "if n == 1: gc.freeze()", "i, step", "enumerate({})"),
    "enumerate_tqdm": Case(FIRST, BY_COUNT, SILENT_BAR, target="i, step", steps="enumerate(tqdm({}, file=sink))"),
    "delegating_generator": Case(FIRST, setup="def wrap(steps): yield from steps", steps="wrap({})"),
    "wrapping_generator": Case(
        FIRST,
        BY_COUNT,
        "def wrap(steps):\n k = 0\n for s in steps:\n  k += 1\n  yield k, s",
        target="i, step",
        steps="wrap({})",
    ),
    "tqdm_count": Case(FIRST, "bar.update(); f = 1 + bar.n / 100", f"{SILENT_BAR}\nbar = tqdm(file=sink)"),
    "long_history": Case(FIRST, "c.extend([step['loss']] * 500); f = 1 + len(c) / 50000", "c = []"),
    "own_generators": Case(
        FIRST, "f = 1 + g.random() + r.random()", "g = np.random.default_rng(0); r = random.Random(0)"
    ),
    "swap": Case(ONCE, "if n == 10: p, q = q, p\nf = p[0]", "p, q = [1.0], [2.0]"),
    "averaged_model": Case(
        ONCE,
        "if n > 9: c.update_parameters(model)\nf = 1 + float(c(x[:4]).detach().mean())",
        "c = torch.optim.swa_utils.AveragedModel(model)",
    ),
    "full_deque": Case(
        FIRST,
        "c.append((n, model[0].bias.detach().clone())); f = 1 + c[0][0] / 100 + float(c[0][1].sum())",
        "c = collections.deque(maxlen=3)",
    ),
    "counter_object": Case(FIRST, "c[n % 3] += 1; f = 1 + c[0] / 100", "c = collections.Counter()"),
    "large_array": Case(FIRST, "c[n * 7 + 1] += 1; f = float(c.sum() - 199_900) / 100", "c = np.ones(200_000)"),
    "eval_mode": Case(ONCE, "if n == 10: model.eval()", "model[1] = nn.Dropout(0.3)"),
    "bar_for_each_evaluation": Case(FIRST, "for k in (bar := tqdm(range(2), file=sink)): f += k / 100", SILENT_BAR),
    "table_that_is_read": Case(FIRST, "f = 1 + c['w'][n] + c.iloc[n].w + c.loc[n, 'w'] + len(c.name[n]) / 9", TABLE),
    "web_of_objects_with_locks": Case(
        FIRST,
        setup="import argparse, threading\nc = [argparse.Namespace(lock=threading.Lock()) for _ in range(60)]\n"
        "for node in c: vars(node).update((f'k{k}', peer) for k, peer in enumerate(c))",
    ),
    "mapped_file": Case(FIRST, "f = 1 + c[n] / 300", "import mmap\nc = mmap.mmap(-1, 1 << 30)"),
    "compiled_model": Case(FIRST, setup="model = torch.compile(model, backend='eager')"),
    "frozendict": Case(FIRST, "c = c | {'k': c['k'] + 1}; f = 1 + c['k'] / 100", "c = frozendict(k=0)"),
    "frozendict_of_objects": Case(
        FIRST,
        "c['seen'].append(n); c = c | {'k': n, 'w': model[0].bias.detach().clone()}\n"
        "f = 1 + (c['k'] + len(c['seen'])) / 100 + float(c['w'].sum())",
        "c = frozendict(seen=[], k=0, w=torch.zeros(16))",
    ),
    "sentinel": Case(FIRST, "c = (n, OFF)[n % 7 == 0]; f = 1 + (c is OFF)", "OFF, c = sentinel('OFF'), 0"),
    "template": Case(FIRST, "c = t'{n:3} steps'; f = 1 + c.values[0] / 100", "c, constant = t'', t'{kept}'"),
    "annotations_and_generics": Case(
        FIRST,
        "c.add(n); k: Absent = c.total; f = 1 + k / 1000",
        "type Pair[T] = tuple[T, Absent]\nlevel: Absent = 0\nclass Sum[T: Absent]:\n total: Absent = 0\n"
        " def add[U](self, value: Pair[U]) -> Absent: self.total += value\nc = Sum[int]()",
    ),
    "unused_lazy_imports": Case(FIRST, setup="lazy import absent\nlazy from absent.module import function"),
    # -- something is made once
    "lazy_import": Case(ONCE, "if n == 10: f = hsv_to_rgb(0, 0, 2)[0]", "lazy from colorsys import hsv_to_rgb"),
    "table_that_is_changed": Case(ONCE, "if n == 10: c.loc[35, 'w'] = 1.0\nf = 1 + c['w'][n]", TABLE),
    "evaluation": Case(
        ONCE,
        "if n % 10 == 0:\n test = job.share(DataLoader(x, 24))\n for t in test: test.log(v=model(t).mean())\n"
        " best = min(best, test['v'])\nif n > 10: f = 1 + test['v'] + best",
        "best = 9.0",
    ),
    "hook_removed": Case(ONCE, "if n == 10: h.remove()", "h = model[1].register_forward_hook(lambda m, i, o: o / 2)"),
    "hook_replaced": Case(
        ONCE,
        "if n == 10: h.remove(); h = model[0].weight.register_hook(lambda g: g / 10)",
        "h = model[0].weight.register_hook(lambda g: g / 2)",
    ),
    "optimizer_hook": Case(
        ONCE, "if n == 10: optimizer.register_step_post_hook(lambda *_: model[0].bias.data.mul_(0.9))"
    ),
    "global_hook": Case(ONCE, "if n == 10: nn.modules.module.register_module_forward_hook(lambda m, i, o: 0.9 * o)"),
    "forward_replaced": Case(ONCE, "if n == 10: model[1].forward = torch.relu"),
    "function_swapped": Case(ONCE, "if n == 10: g = torch.relu", "g = torch.tanh\nmodel[1].forward = lambda v: g(v)"),
    "layer_replaced": Case(ONCE, "if n == 10: model[1] = nn.ReLU()"),
    "class_patched": Case(ONCE, "if n == 10: nn.Tanh.forward = lambda self, v: v.relu()"),
    "library_variable": Case(ONCE, "if n == 10: json.level = 2.0", "import json\njson.level = 1.0", "f = json.level"),
    "environment": Case(ONCE, "if n == 10: os.environ['LEVEL'] = '2'", before="f = float(os.environ.get('LEVEL', 1))"),
    "alias": Case(ONCE, "if n == 10: q = p\np[0] += 0.01; f = q[0]", "p, q = [1.0], [1.0]"),
    "deleted": Case(ONCE, "if n == 10: del k", "k = 2.0", "f = globals().get('k', 1.0)"),
    "many_objects": Case(
        ONCE,
        "if n == 10: c[-1].w = 2.0",
        "class R:\n def __init__(self): self.w = 1.0\nc = [R() for _ in range(12_000)]",
        "f = c[-1].w",
    ),
    "hook_in_large_model": Case(
        ONCE,
        "if n == 10: model[1][-1][-1].register_forward_hook(lambda m, i, o: o / 2)",
        "model[1] = nn.Sequential(*(nn.Sequential(*(nn.Identity() for _ in range(40))) for _ in range(40)))",
    ),
    "array_of_objects": Case(
        ONCE, "if n == 10: c[0][0] = 2.0", "c = np.array([[1.0], None], dtype=object)", "f = c[0][0]"
    ),
    "new_scheduler": Case(
        ONCE,
        "s.step()\nif n % 10 == 0: s = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 30)",
        "s = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)",
    ),
    "new_parameter_group": Case(
        ONCE,
        "if n == 10: optimizer.add_param_group({'params': model[0].requires_grad_(True).parameters(), 'lr': 0.01})",
        "model[0].requires_grad_(False); optimizer = torch.optim.SGD(model[2].parameters(), lr=0.05)",
    ),
    "teacher": Case(
        ONCE, "if n == 10: c = copy.deepcopy(model)\nif c: f = 1 + float(c(x[:4]).detach().mean())", "c = None"
    ),
    "list_of_aliases": Case(
        ONCE, "if n == 10: c[1] = torch.ones(1)\nf = 1 + float(sum(c))", "c = [torch.zeros(1)] * 3"
    ),
    "tensor_attribute": Case(ONCE, "if n == 10: model[0].weight.k = 2.0\nf = getattr(model[0].weight, 'k', 1.0)"),
    "kept_function": Case(
        ONCE,
        "s.step()\nif n == 10: s.lr_lambdas[0] = lambda k: 0.5",
        "s = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda k: 1.0); kept.append(s)",
    ),
    "cached_function": Case(
        ONCE, "f = 1 + first(10 <= n) / 100", "@functools.cache\ndef first(phase): return step.number"
    ),
    # -- something advances in every step
    "default_argument": Case(ALL, BY_CALL, "def up(seen=[]):\n seen.append(1)\n return len(seen)"),
    "zip_range": Case(ALL, BY_COUNT, target="i, step", steps="zip(range(999), {})"),
    "zip_cycle": Case(ALL, "f = 1 + float(u.mean())", target="step, u", steps="zip({}, itertools.cycle(other))"),
    "next_in_list": by_next(ALL, "for k in [*range(40)]: step = next(steps); yield k, step"),
    "next_in_map": by_next(ALL, "yield from map(lambda k: (k, next(steps)), range(40))"),
    "next_after_number": by_next(ALL, "k = 0\nwhile k < 40: yield k, next(steps); k += 1"),
    "count": Case(ALL, BY_NEXT, "c = itertools.count()"),
    "range_iterator": Case(ALL, BY_NEXT, "c = iter(range(999))"),
    "generator": Case(ALL, BY_NEXT, "c = (k for k in range(999))"),
    "generator_of_list": Case(ALL, BY_NEXT, "def items(): yield from [*range(99)]\nc = items()"),
    "generator_of_loader": Case(
        ALL, "f = 1 + float(next(c).mean())", "def forever():\n while True: yield from other\nc = forever()"
    ),
    "loader_iterator": Case(
        ALL, "u = next(c, None)\nif u is None: c = iter(other); u = next(c)\nf = 1 + float(u.mean())", "c = iter(other)"
    ),
    "bound_next": Case(ALL, BY_CALL, "up = itertools.count().__next__"),
    "partial_next": Case(ALL, BY_CALL, "up = functools.partial(next, itertools.count())"),
    "file_lines": Case(ALL, "f = 1 + len(c.readline(50)) / 100 + c.tell() / 9999", "c = open(__file__, 'rb')"),
    "ctypes": Case(ALL, "c.value += 1; f = 1 + c.value / 100", "c = ctypes.c_int(0)"),
    "array": Case(ALL, "c.append(1); f = 1 + len(c) / 100", "c = array.array('d')"),
    "queue": Case(ALL, "c.put(1); f = 1 + c.qsize() / 100", "c = queue.Queue()"),
    "sqlite": Case(
        ALL,
        "f = 1 + c.execute('insert into t values (1)').lastrowid / 100",
        "c = sqlite3.connect(':memory:'); c.execute('create table t (a)')",
    ),
    "hash_object": Case(ALL, "c.update(b'1'); f = 1 + c.digest()[0] / 300", "c = hashlib.md5()"),
    "named_tuples": Case(
        ALL,
        "c.append(T(n, model[0].bias.detach().clone())); f = 1 + c[0].a / 100",
        "T = collections.namedtuple('T', 'a b'); c = collections.deque(maxlen=30)",
    ),
    "records": Case(
        ALL, "c.append(R(step['loss'])); f = 1 + len(c) / 100", "@dataclasses.dataclass\nclass R: loss: float\nc = []"
    ),
}
IN_LIBRARY = {"setup": "import email.utils\nemail.utils.level = 1.0", "before": "f = email.utils.level"}
UNSEEN = Case(ALL, "email.utils.level = 1.0 + (n >= 10)", **IN_LIBRARY)
"""No inspection sees a variable in a submodule of a library."""
CASES["new_code"] = Case(ONCE, "if n == 10: email.utils.level = 2.0", **IN_LIBRARY)


def run_in_fork(script: Path, **variables: str) -> tuple[str, int]:
    """What the script prints, and how many steps it has replayed."""
    output = script.with_suffix(".txt")
    run_folder = script.with_suffix(f".run{len(variables)}")
    (run_folder / "events").mkdir(parents=True)
    if not (pid := os.fork()):
        try:
            descriptor = os.open(output, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
            os.dup2(descriptor, 1)
            os.dup2(descriptor, 2)
            os.environ.update(variables, ELASWAVE_RUN_FOLDER=str(run_folder))
            main = types.ModuleType("__main__")
            main.__file__ = str(script)
            sys.modules["__main__"] = main
            sys.argv = [str(script)]
            sys.orig_argv = [sys.executable, str(script)]
            exec(compile(script.read_text(), str(script), "exec"), vars(main))
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(0)
    os.waitpid(pid, 0)
    return output.read_text(), sum(replayed_steps(run_folder))


def replayed_steps(run_folder: Path) -> list[int]:
    """Of each replay in a run."""
    lines = [line for path in run_folder.glob("events/*.jsonl") for line in path.read_text().splitlines()]
    events = sorted((json.loads(line) for line in lines if '"replayed"' in line), key=lambda event: event["t"])
    return [event["replayed"] for event in events if event["kind"] == "replayed"]


def inspect_regularly(every: int = INSPECTED_EVERY) -> None:
    """By steps, and not by the clock."""
    from elaswave.script.replay.inspection import SkippableStepFinder

    def is_due(self):
        step, last_step = self._loop.member.step, getattr(self._last, "step", None)
        reasons = last_step is None, step % every == 0, step + 1 == self._loop.data.epochs.last_step
        return all([self._can_inspect, last_step != step, any(reasons)])  # without branches, which would be new code

    SkippableStepFinder.is_due = is_due


def main(folder: Path, names: list[str]) -> None:
    import torch
    import tqdm

    import elaswave.engines.loop.engine
    import elaswave.job  # noqa: F401

    torch.optim.SGD([torch.nn.Parameter(torch.ones(1))]).step()  # imports, which each fork would repeat
    tqdm.tqdm.set_lock(threading.RLock())  # its own is a semaphore, which a fork would be told to have leaked
    inspect_regularly()
    gc.freeze()  # or each fork would copy all pages
    outcomes = {}
    for name in names:
        script = folder / f"{name}_case.py"
        script.write_text(CASES[name].script())
        saved = folder / f"{name}_checkpoints"
        saving = {"ELASWAVE_CHECKPOINT_EVERY_STEPS": str(RESUMED_STEP), "ELASWAVE_CHECKPOINT_FOLDER": str(saved)}
        trained, _ = run_in_fork(script, **saving)
        resumed, replayed = run_in_fork(script, ELASWAVE_CHECKPOINT_RESUME=str(saved / f"step-{RESUMED_STEP:08}"))
        outcomes[name] = {"trained": trained, "resumed": resumed, "replayed": replayed}
    sys.stdout.write(json.dumps(outcomes))


if __name__ == "__main__":
    this_module = sys.modules["__main__"]  # a fork takes its place there, and needs its variables
    main(Path(sys.argv[1]), sys.argv[2:])
