"""An unedited Trainer whose loss depends on all that its loop changes between two batches.

It trains once for each of the CASES. KILLS has, for some, the rank that kills itself in step 3, and the hook.
Each process notes its hooks in a file.
"""

import json
import os
import signal
import sys
from pathlib import Path

import torch
import transformers

KILLS = json.loads(os.environ.get("KILLS", "{}"))
ACCUMULATION = int(os.environ.get("ACCUMULATION", "3"))
RANKS = int(os.environ["WORLD_SIZE"])
STEPS = 8
torch.manual_seed(0)
ROWS = [{"input_ids": torch.randn(3), "labels": row % 2} for row in range(2 * RANKS * (4 * ACCUMULATION - 1))]
shifts = iter(range(1000))


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(1)
        self.layer = torch.nn.Linear(3, 2)

    def forward(self, input_ids, labels):
        return {"loss": torch.nn.functional.cross_entropy(self.layer(input_ids), labels)}


def note(hook):
    state = trainer.state
    counters = [state.global_step, state.epoch, state.num_input_tokens_seen, trainer.accelerator.sync_gradients]
    with open(f"hooks of {case} in {os.getpid()}", "a") as file:
        file.write(json.dumps([hook, *counters]) + "\n")
    mark = Path(f"died in {case}")
    is_due = state.global_step == 2 and (hook != "compute_loss" or trainer.accelerator.sync_gradients)
    if is_due and hook in KILLS.get(case, ()) and KILLS[case][0] == trainer.args.process_index and not mark.exists():
        mark.touch()
        os.kill(os.getpid(), signal.SIGKILL)


class Hooks(transformers.TrainerCallback):
    def on_step_begin(self, *_, **__):
        note("on_step_begin")

    def on_pre_optimizer_step(self, *_, **__):
        note("on_pre_optimizer_step")

    def on_step_end(self, args, state, *_, **__):
        note("on_step_end")
        if state.global_step == 5 and case in KILLS:
            from support.replaced import await_members

            await_members(sys.modules["elaswave.integrations.interface.launched"].role.job, RANKS)

    def on_epoch_end(self, *_, **__):
        note("on_epoch_end")


class Substeps(Hooks):
    def __init__(self):
        self.count = 0
        self.decay = torch.ones(())

    def on_substep_end(self, *_, **__):
        note("on_substep_end")
        self.count += 1
        self.decay *= 0.9


class Trainer(transformers.Trainer):
    def compute_loss(self, model, inputs, *rest, **more):
        note("compute_loss")
        factor = 1 + self.state.num_input_tokens_seen % 5 / 5 + self.accelerator.sync_gradients
        if case == "plain":  # no scale of a sum fits the step before
            factor *= 1e-3 if self.state.global_step % 2 else 1
        else:
            factor = factor * hooks.decay + hooks.count % 3
        if case == "iterator":
            factor = factor + next(shifts) / 10
        if case == "file":  # state that no comparison of variables finds
            factor = factor + os.path.getsize(f"hooks of {case} in {os.getpid()}") / 1000
        if case == "gathers":
            factor = factor + self.accelerator.gather(inputs["input_ids"]).max()
        return super().compute_loss(model, inputs, *rest, **more) * factor


for case in os.environ["CASES"].split(","):
    args = transformers.TrainingArguments(
        case,
        max_steps=STEPS,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=ACCUMULATION,
        train_sampling_strategy="sequential",
        include_num_input_tokens_seen=True,
        optim="sgd",
        learning_rate=0.2,
        max_grad_norm=0,
        logging_steps=1,
        save_strategy="no",
        disable_tqdm=True,
        **({"fsdp": True} if "SHARDED" in os.environ else {"use_cpu": True}),
    )
    hooks = Hooks() if case == "plain" else Substeps()
    trainer = Trainer(Net(), args, train_dataset=ROWS, callbacks=[hooks])
    trainer.train()
    if args.fsdp:
        assert trainer.is_fsdp_enabled
        weights = trainer.accelerator.get_state_dict(trainer.model)
        assert trainer.args.process_index or type(weights["layer.weight"]) is torch.Tensor
    logged = [[entry["loss"], entry["grad_norm"]] for entry in trainer.state.log_history[:STEPS]]
    sys.stdout.write(f"RESULT {case} = {json.dumps([logged, getattr(hooks, 'count', 0)])};\n")
