"""Draws unedited scripts of the Trainer and of Lightning, with the conventions of `generated_scripts`.

Their losses depend on what the frameworks' loops show a batch, and a rank is killed in one of their hooks.
`python -m support.frameworks.generated_trainers SEED` prints a script.
"""

import random
import sys
from dataclasses import dataclass
from string import Template
from textwrap import indent

TERMS = {
    "trainer": (
        "loss = loss * (1 + self.accelerator.sync_gradients)",
        "loss = loss * (1 + self.state.num_input_tokens_seen % 5 / 5)",
        "loss = loss / (1 + self.state.epoch)",
        "loss = loss * (1 + hooks.count % 3 / 2)",
        "loss = loss / self.accelerator.gather(inputs['input_ids']).abs().max()",
        "self.accelerator.wait_for_everyone()",
    ),
    "lightning": (
        "loss = loss * (1 + batch_idx % 3 / 2)",
        "loss = loss * (1 + self.trainer.is_last_batch)",
        "loss = loss * (1 + batch_idx / self.trainer.num_training_batches)",
        "loss = loss * (1 + hooks.count % 3 / 2)",
        "loss = loss / self.all_gather(inputs['input_ids']).abs().max()",
        "self.trainer.strategy.barrier()",
    ),
}
HOOKS = {
    "trainer": ("on_step_begin", "on_substep_end", "on_pre_optimizer_step", "on_step_end"),
    "lightning": ("on_train_batch_start", "on_before_optimizer_step", "on_train_batch_end"),
}
"""Those in which a script counts."""

COMMON = """\
import hashlib, json, os, signal, sys
from pathlib import Path

import torch
import $package

IS_SHARDED = $is_sharded and "UNSHARDED" not in os.environ
torch.manual_seed(0)
ROWS = [{"input_ids": torch.randn(3), "labels": row % 2} for row in range($rows)]


class Net(torch.nn.Sequential):
    def forward(self, input_ids, labels):
        return {"loss": torch.nn.functional.cross_entropy(super().forward(input_ids), labels)}


def reach(place, step):
    marker = Path(os.environ.get("KILL_MARKER", "."))
    if place == "$kill_place" and step >= $kill_step and os.environ["RANK"] == "$kill_rank" and not marker.exists():
        marker.write_text(str(os.getpid()))
        os.kill(os.getpid(), signal.SIGKILL)


net = Net(torch.nn.Linear(3, 4), torch.nn.Tanh(), torch.nn.Linear(4, 2))
$training
weights = [weight.full_tensor() if hasattr(weight, "full_tensor") else weight for weight in net.parameters()]
weights = torch.cat([weight.flatten() for weight in weights]).tolist()
results = {"weights": weights, "digest": hashlib.sha256(repr(weights).encode()).hexdigest(), "count": hooks.count}
for key, value in results.items() if torch.distributed.get_rank() == 0 else ():
    sys.stdout.write(f"RESULT {key} = {json.dumps(value)};\\n")
"""
TRAININGS = {
    "trainer": """

class Hooks(transformers.TrainerCallback):
    count = 0

    def $hook(self, args, state, control, **_):
        reach("hook", state.global_step)
        self.count += 1


class Trainer(transformers.Trainer):
    def compute_loss(self, model, inputs, *rest, **more):
        reach("last batch" if self.accelerator.sync_gradients else "first batch", self.state.global_step)
        sys.stdout.write("BODY;\\n")
        loss = model(**inputs)["loss"]
$terms
        return loss


hooks = Hooks()
args = transformers.TrainingArguments(
    "out", num_train_epochs=3, per_device_train_batch_size=2, gradient_accumulation_steps=$accumulation, optim="sgd",
    learning_rate=0.1, include_num_input_tokens_seen=True, train_sampling_strategy="sequential", save_strategy="epoch",
    max_grad_norm=$clip, disable_tqdm=True, **({"fsdp": True} if IS_SHARDED else {"use_cpu": True}),
)
Trainer(net, args, train_dataset=ROWS, callbacks=[hooks]).train()""",
    "lightning": """

class Hooks(lightning.Callback):
    count = 0

    def $hook(self, trainer, *_):
        reach("hook", trainer.global_step)
        self.count += 1


class Module(lightning.LightningModule):
    def training_step(self, inputs, batch_idx):
        reach("first batch" if (batch_idx + 1) % $accumulation else "last batch", self.global_step)
        sys.stdout.write("BODY;\\n")
        loss = self.net(**inputs)["loss"]
$terms
        self.log("loss", loss, batch_size=2)
        return loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1, momentum=0.5)


hooks = Hooks()
lightning.seed_everything(0)  # otherwise the launchers shuffle differently
module = Module()
module.net = net
lightning.Trainer(
    accelerator="cpu", devices=$workers, strategy="fsdp" if IS_SHARDED else "ddp", max_epochs=3, logger=False,
    accumulate_grad_batches=$accumulation, gradient_clip_val=$clip, gradient_clip_algorithm="value",
    enable_progress_bar=False, enable_model_summary=False, callbacks=[hooks],
).fit(module, torch.utils.data.DataLoader(ROWS, 2))""",
}


@dataclass(frozen=True)
class Script:
    framework: str
    workers: int
    spares: int
    is_sharded: bool
    accumulation: int
    rows: int
    clip: float
    terms: tuple[str, ...]
    hook: str
    kill_place: str
    kill_step: int
    kill_rank: int


def draw_script(seed: int) -> Script:
    draw = random.Random(seed)
    framework = [*TERMS][seed % 2]
    workers = draw.choice((2, 2, 3))
    hook = draw.choice(HOOKS[framework])
    kill_place = draw.choice(("first batch", "last batch", "hook"))
    accumulation = draw.randint(1 + (hook == "on_substep_end" or kill_place == "first batch"), 3)
    return Script(
        framework=framework,
        workers=workers,
        spares=draw.randint(0, 1),
        is_sharded=draw.random() < 0.4,
        accumulation=accumulation,
        rows=2 * workers * (3 * accumulation + draw.randrange(accumulation)),
        clip=draw.choice((0, 0.2)),
        terms=tuple(draw.sample(TERMS[framework], 4)),
        hook=hook,
        kill_place=kill_place,
        kill_step=draw.randint(3, 6),
        kill_rank=draw.randrange(workers),
    )


def text_of(script: Script) -> str:
    values = vars(script) | {"terms": indent("\n".join(script.terms), " " * 8)}
    training = Template(TRAININGS[script.framework]).substitute(values)
    package = "transformers" if script.framework == "trainer" else "lightning"
    return Template(COMMON).substitute(values, training=training, package=package)


if __name__ == "__main__":
    sys.stdout.write(text_of(draw_script(int(sys.argv[1]))))
