"""Draws ordinary unedited scripts of Accelerate and Fabric: a seed gives a `Script`, and that gives its text.

A script has none of the differences from torchrun that are on purpose: it draws no random numbers while it trains, and
its training data fills every round. Its main process prints lines `RESULT key = json;`, each key once. If the variable
`KILL_MARKER` names a file, one rank writes its process id there and kills itself.

From the seed `FIRST_SHARDED` on, a script shards its model; but not if `UNSHARDED` is set, as stock can't on CPUs.

`python -m support.frameworks.generated_scripts SEED` prints a script.
"""

import math
import random
import re
import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from string import Template
from textwrap import indent

FRAMEWORKS = ("accelerate", "fabric")
SCOPES = ("module", "main", "method")
LOOPS = {
    "for": "for x, y in $loader:\n    $step += 1",
    "enumerate": "for index, (x, y) in enumerate($loader):\n    $step = epoch * len($loader) + index + 1",
    "tqdm": "for x, y in tqdm($loader, disable=not $is_main):\n    $step += 1",
    "zip with range": "for index, (x, y) in zip(range(BATCHES), $loader):\n    $step += 1",
    "zip with list": "for (x, y), shift in zip($loader, SHIFTS):\n    $step += 1\n    y = y + shift",
    "range with next": "for _ in range(BATCHES):\n    x, y = next($batches)\n    $step += 1",
    "while": "batches = iter($loader)\nwhile $step < (epoch + 1) * BATCHES:\n    x, y = next(batches)\n    $step += 1",
}
"""Each gives `x`, `y` and `step`, which counts a rank's batches from 1."""
LOSSES = {
    "plain": [],
    "maximum": ["largest = y.abs().max()", "dist.all_reduce(largest, op=dist.ReduceOp.MAX)", "loss = loss / largest"],
    "negatives by torch": [
        "parts = [torch.zeros_like(output) for _ in range($world_size)]",
        "dist.all_gather(parts, output.detach())",
        "parts[$rank] = output",
        "loss = loss + 0.3 * (output @ torch.cat(parts).T).logsumexp(1).mean()",
    ],
    "negatives by framework": [
        "negatives = $gather(output.detach()).reshape(-1, OUTPUTS)",
        "loss = loss + 0.3 * (output @ negatives.T).logsumexp(1).mean()",
    ],
}
COLLECTIVES = ("gather", "reduce", "all_reduce", "gather_object", "broadcast", "barrier")
EVALUATION_TIMES = ("never", "after an epoch", "within the loop")
METRICS = ("gathered", "reduced sums", "mean by length")
VARIABLES = {  # how it begins, how a batch changes it, and its plain value
    "float_sum": ("$float_sum = 0.0", "$float_sum += loss.item()", "$float_sum"),
    "tensor_sum": (
        "$tensor_sum = torch.zeros(OUTPUTS)",
        "$tensor_sum += output.detach().sum(0)",
        "$tensor_sum.tolist()",
    ),
    "losses": ("$losses = []", "$losses.append(loss.item())", "$losses"),
    "meter": ("$meter = Meter()", "$meter.update(loss.item(), len(x))", "[$meter.total, $meter.count]"),
    "bodies": ("$bodies = 0", "$bodies += 1", "$bodies"),
}
HABITS = (
    "adam",
    "schedules",
    "clips",
    "averages",  # the weights, and evaluates the average
    "breaks",  # at the end of the body, in the second epoch
    "stops_early",  # after the second epoch of three, by a list that only the main process has
    "logs_loss",
    "greets",  # asks for the main process before the training, which then needs a successor
    "prints_by_framework",
    "counts_early",  # changes its variables before the backward pass
    "resets_variables",
    "while_epochs",
    "evaluates_in_function",
    "no_grad_per_batch",
)
FIRST_SHARDED = 1000
REPEATABLE_LOOPS = ("for", "enumerate", "tqdm")
SHARDINGS = {
    "fsdp": "fsdp_plugin=FullyShardedDataParallelPlugin(auto_wrap_policy=ModuleWrapPolicy({torch.nn.Linear}))",
    "zero2": "deepspeed_plugin=DeepSpeedPlugin(zero_stage=2, gradient_clipping=0.0)",
    "fabric": "strategy=FSDPStrategy(auto_wrap_policy={torch.nn.Linear})",
}
SHARDING_IMPORTS = {
    "accelerate": "from accelerate import DeepSpeedPlugin, FullyShardedDataParallelPlugin",
    "fabric": "from lightning.fabric.strategies import FSDPStrategy",
}
FIRST_MOMENT = 1000
"""Names the evaluation before the training."""
KILL_PLACES = ("forward", "backward", "update", "evaluation batch", "evaluation end", "epoch end", "script end")
EPOCHS = 2
"""That a script begins; only its early stop keeps it from a third."""

STATE = ("model", "optimizer", "scheduler", "loader", "validation", "batches", "average", "step", "updates", "norms")
STATE += ("history", "accelerator", "fabric", *VARIABLES)
"""The variables that are attributes in a trainer class."""
WORDS = {
    "accelerate": {
        "rank": "$accelerator.process_index",
        "world_size": "$accelerator.num_processes",
        "is_main": "$accelerator.is_main_process",
        "print": "$accelerator.print",
        "gather": "$accelerator.gather",
        "backward": "$accelerator.backward",
        "barrier": "$accelerator.wait_for_everyone",
    },
    "fabric": {
        "rank": "$fabric.global_rank",
        "world_size": "$fabric.world_size",
        "is_main": "$fabric.is_global_zero",
        "print": "$fabric.print",
        "gather": "$fabric.all_gather",
        "backward": "$fabric.backward",
        "barrier": "$fabric.barrier",
    },
}
IMPORTS = {
    "accelerate": "from accelerate import Accelerator\nfrom accelerate.utils import broadcast, gather_object",
    "fabric": "from lightning.fabric import Fabric",
}
HELPERS = """
def result(key, value):
    return f"RESULT {key} = {json.dumps(value)};"


def die_once(is_due):
    marker = os.environ.get("KILL_MARKER")
    if is_due and marker and not os.path.exists(marker):
        with open(marker, "w") as file:
            file.write(str(os.getpid()))
        os.kill(os.getpid(), signal.SIGKILL)


def make_loader(rows, seed):
    x = torch.randn(rows, INPUTS, generator=torch.Generator().manual_seed(seed))
    return DataLoader(TensorDataset(x, x[:, :OUTPUTS].sin() + x[:, -OUTPUTS:]), batch_size=BATCH_SIZE)

"""
STREAM = """
class Stream(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)

"""
STREAM_LENGTH = "    def __len__(self):\n        return len(self.rows)\n\n"
ENDLESS = """
def endless(loader):
    while True:
        yield from loader

"""
METER = """
class Meter:
    def __init__(self):
        self.total = 0.0
        self.count = 0

    def update(self, value, count):
        self.total += value * count
        self.count += count

"""


@dataclass(frozen=True)
class Kill:
    rank: int
    place: str
    line: float
    """How far into the place's statements, from 0 to 1."""
    condition: str
    """Picks the iteration."""

    @property
    def is_before_training(self) -> bool:
        return f"moment == {FIRST_MOMENT}" in self.condition


@dataclass(frozen=True)
class Script:
    seed: int
    framework: str
    workers: int
    spares: int
    scope: str
    loop: str
    batch_size: int
    batches: int
    """Of one rank in an epoch."""
    last_batch: int
    """Of one rank over all epochs; a script that breaks still completes that batch's update."""
    accumulation: int
    loss: str
    before_step: tuple[str, ...]
    """Collectives, as in the next two fields."""
    after_step: tuple[str, ...]
    after_epoch: tuple[str, ...]
    evaluation: str
    evaluation_interval: int
    evaluation_rows: int
    evaluates_first: bool
    """Also before the training."""
    evaluates_last: bool
    """Also after it, where Accelerate has no collectives any more, and each rank prints its own result."""
    evaluates_stream: bool
    is_seeded_by_rank: bool
    """Its model, whose weights come from rank 0."""
    metrics: tuple[str, ...]
    variables: tuple[str, ...]
    habits: tuple[str, ...]
    kill: Kill
    sharding: str = ""
    jumps: bool = False
    """Its first gradients are a billion times smaller than the others, so the scales of the sums don't fit twice."""


def draw_script(seed: int) -> Script:
    draw = random.Random(seed)

    def subset(options: Iterable[str], share: float) -> tuple[str, ...]:
        return tuple(option for option in options if draw.random() < share)

    def collectives() -> tuple[str, ...]:
        return tuple(draw.sample(COLLECTIVES, draw.choice([0, 0, 1, 2])))

    framework = FRAMEWORKS[seed % len(FRAMEWORKS)]
    workers = draw.choice([2, 3])
    habits = subset(HABITS, 0.4)
    batch_size = draw.randint(2, 4)
    batches = draw.randint(4, 6)
    last_batch = batches + (draw.randint(1, batches - 1) if "breaks" in habits else batches)
    accumulation = draw.randint(1, 3) if framework == "accelerate" else 1
    evaluation = draw.choices(EVALUATION_TIMES, [1, 2, 2])[0]
    interval = draw.randint(2, 3)
    full_rounds = draw.randint(1, 2)
    round_rows = workers * batch_size
    metrics = subset(METRICS, 0.5) or (draw.choice(METRICS),)

    updates = math.ceil(batches / accumulation) + math.ceil((last_batch - batches) / accumulation)
    moments = range(interval, updates + 1, interval) if evaluation == "within the loop" else range(EPOCHS)
    in_evaluation = f"moment == {draw.choice(moments)}"
    conditions = dict.fromkeys(("forward", "backward", "update"), f"$step == {draw.randint(1, last_batch)}")
    conditions["epoch end"] = f"epoch == {draw.randrange(EPOCHS)}"
    conditions["script end"] = ""
    if evaluation != "never":
        conditions["evaluation batch"] = f"{in_evaluation} and number == {draw.randint(0, full_rounds)}"
        conditions["evaluation end"] = in_evaluation
    place = draw.choices(list(conditions), [1 if place.endswith("end") else 2 for place in conditions])[0]

    script = Script(
        seed=seed,
        framework=framework,
        workers=workers,
        spares=draw.choice([0, 1]),
        scope=draw.choice(SCOPES),
        loop=draw.choice(list(LOOPS)),
        batch_size=batch_size,
        batches=batches,
        last_batch=last_batch,
        accumulation=accumulation,
        loss=draw.choices(list(LOSSES), [2, 1, 1, 1])[0],
        before_step=collectives(),
        after_step=collectives(),
        after_epoch=collectives(),
        evaluation=evaluation,
        evaluation_interval=interval,
        evaluation_rows=full_rounds * round_rows + draw.randint(1, round_rows - 1),
        evaluates_first=False,
        evaluates_last=False,
        evaluates_stream=False,
        is_seeded_by_rank=False,
        metrics=metrics if evaluation != "never" else (),
        variables=subset(VARIABLES, 0.5),
        habits=habits,
        kill=Kill(draw.randrange(workers), place, draw.random(), conditions[place]),
    )
    script = script if evaluation == "never" else _with_further_evaluations(script, draw)
    return script if seed < FIRST_SHARDED else _with_sharding(script, draw)


def _with_sharding(script: Script, draw: random.Random) -> Script:
    """Without what would differ from DDP under torchrun, too."""
    sharding = draw.choice(["fsdp", "zero2"]) if script.framework == "accelerate" else "fabric"
    left_out = ("averages", "clips") if sharding == "zero2" else ("averages",)
    return replace(
        script,
        sharding=sharding,
        jumps=draw.random() < 0.5,
        habits=tuple(habit for habit in script.habits if habit not in left_out),
        evaluates_last=False,
        is_seeded_by_rank=False,
    )


def _with_further_evaluations(script: Script, draw: random.Random) -> Script:
    is_stream = draw.random() < 0.4
    is_dispatched = is_stream and script.framework == "accelerate"  # which takes collectives
    script = replace(
        script,
        evaluates_first=draw.random() < 0.5,
        evaluates_last=draw.random() < 0.4 and not is_dispatched,
        evaluates_stream=is_stream,
        is_seeded_by_rank=draw.random() < 0.4 and "averages" not in script.habits,
    )
    if script.evaluates_first and script.kill.place.startswith("evaluation") and draw.random() < 0.5:
        condition = re.sub(r"moment == \d+", f"moment == {FIRST_MOMENT}", script.kill.condition)
        return replace(script, kill=replace(script.kill, condition=condition))
    return script


def text_of(script: Script) -> str:
    """The same script is killed or not, depending on its environment."""
    attributes = {name: f"self.{name}" if script.scope == "method" else name for name in STATE}
    text = Template("\n".join([_header(script), *_program(script), ""]))
    return Template(text.safe_substitute(WORDS[script.framework])).substitute(attributes)


# -- parts of the text: lists of statements, each of which may have several lines ------------------------------------


def _block(head: str, statements: Sequence[str]) -> str:
    return "\n".join([head, *(indent(statement, "    ") for statement in statements)])


def _with_kill(script: Script, place: str, statements: Sequence[str]) -> list[str]:
    kill = script.kill
    if kill.place != place:
        return list(statements)
    position = int(kill.line * (len(statements) + 1))
    condition = " and ".join(filter(None, [kill.condition, f"$rank == {kill.rank}"]))
    return [*statements[:position], f"die_once({condition})", *statements[position:]]


def _report(script: Script, key: str, value: str) -> str:
    arguments = f'result({"f" * ("{" in key)}"{key}", {value}), flush=True'
    if "prints_by_framework" in script.habits:
        return f"$print({arguments})"
    return _block("if $is_main:", [f"print({arguments})"])


def _on_update(script: Script, statements: Sequence[str]) -> list[str]:
    return [_block("if $accelerator.sync_gradients:", statements)] if script.accumulation > 1 else list(statements)


def _reduced(script: Script, tensor: str, operation: str) -> str:
    if script.framework == "accelerate":
        return f'$accelerator.reduce({tensor}, "{operation}")'
    return f'$fabric.all_reduce({tensor}.clone(), reduce_op="{operation}")'


def _gather_objects(script: Script, value: str) -> list[str]:
    """They set `objects`."""
    if script.framework == "accelerate":
        return [f"objects = gather_object([{value}])"]
    return ["objects = [None] * $world_size", f"dist.all_gather_object(objects, {value})"]


def _collectives(script: Script, names: Sequence[str], key: str) -> list[str]:
    """All but a barrier set the tensor `shared` from the ranks' losses, and report it."""
    broadcasts = {
        "accelerate": "broadcast(loss.detach().clone(), from_process=$world_size - 1)",
        "fabric": "torch.tensor($fabric.broadcast(loss.item(), src=$world_size - 1))",
    }
    calls = {
        "gather": ["shared = $gather(loss.detach())"],
        "reduce": [f"shared = {_reduced(script, 'loss.detach()', 'mean')}"],
        "all_reduce": ["shared = loss.detach().clone()", "dist.all_reduce(shared)"],
        "gather_object": [*_gather_objects(script, "loss.item()"), "shared = torch.tensor(objects)"],
        "broadcast": [f"shared = {broadcasts[script.framework]}"],
        "barrier": ["$barrier()"],
    }
    statements = []
    for name in names:
        statements += calls[name]
        if name != "barrier":
            statements.append(_report(script, f"{name} {key}", "shared.tolist()"))
    return statements


def _header(script: Script) -> str:
    lines = [f'"""Seed {script.seed}, for {script.workers} workers."""', ""]
    lines += [f"import {module}" for module in ("copy", "hashlib", "json", "os", "signal")]
    lines += ["", "import torch", "import torch.distributed as dist", IMPORTS[script.framework]]
    lines += ["from torch.utils.data import DataLoader, IterableDataset, TensorDataset"]
    if script.sharding:
        lines += [SHARDING_IMPORTS[script.framework], "from torch.distributed.fsdp.wrap import ModuleWrapPolicy"]
    lines += ["from tqdm import tqdm"] * (script.loop == "tqdm")
    lines += ["", "INPUTS = 5", "OUTPUTS = 3", f"BATCH_SIZE = {script.batch_size}", f"BATCHES = {script.batches}"]
    lines += [f"EPOCHS = {EPOCHS + ('stops_early' in script.habits)}"]
    lines += ["SHIFTS = [0.1 * index for index in range(BATCHES)]"] * (script.loop == "zip with list")
    lines += ["", HELPERS]
    lines += [ENDLESS] * (script.loop == "range with next")
    lines += [STREAM + STREAM_LENGTH * ("mean by length" in script.metrics)] * script.evaluates_stream
    lines += [METER] * ("meter" in script.variables)
    return "\n".join(lines)


def _program(script: Script) -> list[str]:
    setup = _setup(script)
    first = _evaluate(script, str(FIRST_MOMENT)) if script.evaluates_first else []
    training = [*first, *_epochs(script), *_ending(script)]
    functions = []
    if script.evaluation != "never" and "evaluates_in_function" in script.habits:
        head = "def evaluate(self, moment):" if script.scope == "method" else "def evaluate(moment):"
        functions = ["", _block(head, [*_evaluation(script), "return score"])]
    if script.scope == "method":
        methods = [_block("def __init__(self):", setup), *functions, "", _block("def fit(self):", training)]
        return [_block("class Trainer:", methods), "\n", _block('if __name__ == "__main__":', ["Trainer().fit()"])]
    statements = [*setup, *functions, "", *training]
    if script.scope == "main":
        return [_block("def main():", statements), "\n", _block('if __name__ == "__main__":', ["main()"])]
    return statements


def _setup(script: Script) -> list[str]:
    habits = script.habits
    sharding = script.sharding and f', **({{}} if "UNSHARDED" in os.environ else dict({SHARDINGS[script.sharding]}))'
    if script.framework == "accelerate":
        options = f"cpu=True, gradient_accumulation_steps={script.accumulation}{sharding}"
        statements = [f"$accelerator = Accelerator({options})"]
    else:
        statements = [f'$fabric = Fabric(accelerator="cpu", devices={script.workers}{sharding})', "$fabric.launch()"]
    if "greets" in habits:
        statements.append(_report(script, "world size", "$world_size"))
    statements += [
        f"torch.manual_seed({script.seed}{' + $rank' * script.is_seeded_by_rank})",
        "$model = torch.nn.Sequential(torch.nn.Linear(INPUTS, 6), torch.nn.Tanh(), torch.nn.Linear(6, OUTPUTS))",
    ]
    if "averages" in habits:
        statements.append("$average = copy.deepcopy($model).requires_grad_(False)")
    if "adam" in habits:  # a smaller epsilon would magnify the rounding of tiny gradients
        statements.append("$optimizer = torch.optim.AdamW($model.parameters(), lr=0.02, eps=1e-3)")
    else:
        statements.append("$optimizer = torch.optim.SGD($model.parameters(), lr=0.05, momentum=0.5)")
    schedules = "schedules" in habits
    if schedules:
        statements.append("$scheduler = torch.optim.lr_scheduler.ExponentialLR($optimizer, 0.95)")
    statements.append("$loader = make_loader(BATCHES * BATCH_SIZE * $world_size, seed=1)")
    loaders = "$loader"
    if script.evaluation != "never":
        statements.append(f"$validation = make_loader({script.evaluation_rows}, seed=2)")
        statements += ["$validation = DataLoader(Stream($validation.dataset), BATCH_SIZE)"] * script.evaluates_stream
        loaders += ", $validation"
    trained = "$model, $optimizer" + ", $scheduler" * schedules
    if script.framework == "accelerate":
        statements.append(f"{trained}, {loaders} = $accelerator.prepare({trained}, {loaders})")
    else:
        statements.append(f"{trained} = $fabric.setup($model, $optimizer{', scheduler=$scheduler' * schedules})")
        statements.append(f"{loaders} = $fabric.setup_dataloaders({loaders})")
    statements += ["$batches = endless($loader)"] * (script.loop == "range with next")
    statements += ["$step = 0", "$updates = 0"]
    statements += ["$norms = []"] * ("clips" in habits)
    statements += ["$history = []"] * ("stops_early" in habits)
    return statements + [VARIABLES[name][0] for name in script.variables]


def _epochs(script: Script) -> list[str]:
    body = [VARIABLES[name][0] for name in script.variables if "resets_variables" in script.habits]
    body.append(_block(LOOPS[script.loop], _batch(script)))
    ending = _collectives(script, script.after_epoch, "after epoch {epoch}")
    if "resets_variables" in script.habits:
        ending += _report_variables(script, "of epoch {epoch}")
    if script.evaluation == "after an epoch":
        ending += _evaluate(script, "epoch")
    if "stops_early" in script.habits:
        score = "score" if script.evaluation == "after an epoch" else "loss.item()"
        decision = [f"$history.append({score})", "stop += len($history) > 1 and $history[-1] > 0.001 * $history[0]"]
        ending += ["stop = torch.zeros(1)", _block("if $is_main:", decision), "dist.broadcast(stop, src=0)"]
    body += _with_kill(script, "epoch end", ending)
    body += ["if stop.item():\n    break"] * ("stops_early" in script.habits)
    if "while_epochs" in script.habits:
        return ["epoch = 0", _block("while epoch < EPOCHS:", [*body, "epoch += 1"])]
    return [_block("for epoch in range(EPOCHS):", body)]


def _batch(script: Script) -> list[str]:
    habits = script.habits
    counting = [VARIABLES[name][1] for name in script.variables]
    forward = ["output = $model(x)", "loss = (output - y).square().mean()", *LOSSES[script.loss]]
    forward += [f"loss = loss * (1e-9 if $step <= {script.accumulation} else 1.0)"] * script.jumps
    forward += counting * ("counts_early" in habits)

    backward = _collectives(script, script.before_step, "before step {$step}")
    if "clips" in habits:
        limit = "0.5 * shared.max().item()" if set(script.before_step) - {"barrier"} else "0.7"
        clipping = {
            "accelerate": f"norm = $accelerator.clip_grad_norm_($model.parameters(), {limit})",
            "fabric": f"norm = $fabric.clip_gradients($model, $optimizer, max_norm={limit})",
        }
        backward += _on_update(script, [clipping[script.framework], "$norms.append(norm.item())"])

    stepping = ["$optimizer.step()", *["$scheduler.step()"] * ("schedules" in habits), "$optimizer.zero_grad()"]
    update = [*stepping, *counting * ("counts_early" not in habits), *_after_step(script)]
    update = _with_kill(script, "update", update)
    tail_start = update.index(stepping[-1]) + 1

    training = [*_with_kill(script, "forward", forward), "$backward(loss)", *_with_kill(script, "backward", backward)]
    training += update[:tail_start]
    if script.accumulation > 1:
        training = [_block("with $accelerator.accumulate($model):", training)]
    statements = ['print("BODY;", flush=True)', *training, *update[tail_start:]]
    if "breaks" in habits:
        statements += _on_update(script, [f"if $step >= {script.last_batch}:\n    break"])
    return statements


def _after_step(script: Script) -> list[str]:
    statements = _collectives(script, script.after_step, "after step {$step}")
    if "logs_loss" in script.habits:
        statements.append(_report(script, "loss {$step}", "loss.item()"))
    if "schedules" in script.habits:
        statements.append(_report(script, "rate {$step}", "$scheduler.get_last_lr()"))
    updated = ["$updates += 1"]
    if "averages" in script.habits:
        pairs = "for averaged, weight in zip($average.parameters(), $model.parameters()):"
        updated.append(_block(pairs, ["averaged.lerp_(weight.detach(), 0.3)"]))
    if script.evaluation == "within the loop":
        updated.append(_block(f"if $updates % {script.evaluation_interval} == 0:", _evaluate(script, "$updates")))
    return statements + _on_update(script, updated)


def _evaluate(script: Script, moment: str) -> list[str]:
    if "evaluates_in_function" in script.habits:
        return [f"score = {'self.' * (script.scope == 'method')}evaluate({moment})"]
    return [f"moment = {moment}", *_evaluation(script)]


def _evaluation(script: Script) -> list[str]:
    """They set `score`, which is positive."""
    prediction = f"predictions = {'$average' if 'averages' in script.habits else '$model'}(inputs)"
    has_own_context = "no_grad_per_batch" in script.habits
    before = ["$model.eval()"]
    body = [_block("with torch.no_grad():", [prediction]) if has_own_context else prediction]
    body.append("errors = (predictions - targets).square().mean(1)")
    after = []
    if "gathered" in script.metrics:
        gather = "$accelerator.gather_for_metrics" if script.framework == "accelerate" else "$gather"
        before.append("gathered = []")
        body.append(f"gathered.append({gather}(errors).flatten())")
        after.append("score = torch.cat(gathered).mean().item()")
        after.append(_report(script, "errors {moment}", "torch.cat(gathered).tolist()"))
    if "reduced sums" in script.metrics:
        before.append("sums = torch.zeros(2)")
        body += ["sums[0] += errors.sum()", "sums[1] += len(errors)"]
        after += [f"sums = {_reduced(script, 'sums', 'sum')}", "score = (sums[0] / sums[1]).item()"]
        after.append(_report(script, "sums {moment}", "sums.tolist()"))
    if "mean by length" in script.metrics:
        before.append("total = 0.0")
        body.append("total += errors.mean().item()")
        after += ["score = total / len($validation)", _report(script, "mean {moment}", "score")]
    head = "for number, (inputs, targets) in enumerate($validation):"
    loop = _block(head, _with_kill(script, "evaluation batch", body))
    if not has_own_context:
        loop = _block("with torch.no_grad():", [loop])
    return [*before, loop, *_with_kill(script, "evaluation end", [*after, "$model.train()"])]


def _report_variables(script: Script, key: str) -> list[str]:
    statements = []
    for name in script.variables:
        statements += [*_gather_objects(script, VARIABLES[name][2]), _report(script, f"{name} {key}", "objects")]
    return statements


def _ending(script: Script) -> list[str]:
    statements = _report_variables(script, "at the end")
    statements.append(_report(script, "counts", "[epoch, $step, $updates]"))
    for habit, name in (("clips", "norms"), ("stops_early", "history")):
        if habit in script.habits:
            statements.append(_report(script, name, f"${name}"))
    if "averages" in script.habits:
        statements.append(_report(script, "average", "[weight.tolist() for weight in $average.parameters()]"))
    statements += [
        "whole = [getattr(weight, 'full_tensor', weight.detach)() for weight in $model.parameters()]",
        "weights = torch.cat([weight.detach().flatten() for weight in whole])",
        _report(script, "weights", "weights.tolist()"),
        _report(script, "digest", "hashlib.sha256(weights.numpy().tobytes()).hexdigest()"),
    ]
    statements = _with_kill(script, "script end", statements)
    statements += ["$accelerator.end_training()"] * (script.framework == "accelerate")
    if script.evaluates_last:
        statements += [
            "$model.eval()",
            "last = [$model(inputs).sum().item() for inputs, _ in $validation]",
            'print(result(f"last of {$rank}", last), flush=True)',
        ]
    keep = "globals().update(kept=locals())"  # stock torch may hang when it frees the wrapper of a model
    return [*statements, keep, 'print(f"FINISHED {os.getpid()};", flush=True)']


if __name__ == "__main__":
    sys.stdout.write(text_of(draw_script(int(sys.argv[1]))))
