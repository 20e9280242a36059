"""Tasks one after another, as a researcher writes them: `continual_script.py KIND METHOD [SETTING ...]`.

KIND is loop, copies, sharded, pipeline, trainer, fsdp or zero2. It prints the bits of the weights, and of importances
and anchors. A task has `TASK_STEPS` steps; with `ewc` or `frozen`, a measurement follows each but the last.
With REPLACED, the job has all its workers again after each step of a task.
"""

import hashlib
import os
import signal
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path

import torch
from support.constructing import CONSTRUCTING
from support.replaced import await_members
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import elaswave as ew
from elaswave.continual.binary import FieldAdam
from elaswave.continual.classp import CLASSP
from elaswave.continual.ewc import ElasticSGD, ElasticWeights

TASKS = 3
TASK_STEPS = 3
MEASURED = 13  # samples: no number of workers divides them
MEASURED_STEPS = 3
ENDS = [TASK_STEPS * number for number in range(1, TASKS)]
OPTIMIZERS = {
    "classp": partial(CLASSP, lr=0.01, threshold=1e-8, first_task_steps=TASK_STEPS, later_threshold=0.0),
    "elastic_sgd": partial(ElasticSGD, lr=0.05, strength=10, task_ends=ENDS, fisher_steps=2),
    "binary": partial(FieldAdam, strength=0.1, task_ends=ENDS, by_step=False),
    "adagrad": partial(torch.optim.Adagrad, initial_accumulator_value=0.1),
    "averaging": CONSTRUCTING[0],
    "by_column": CONSTRUCTING[3],
    "ewc": partial(torch.optim.AdamW, lr=0.01),
    "frozen": partial(torch.optim.AdamW, lr=0.01),  # EWC that also measures a frozen layer
}
MEASURING = ("ewc", "frozen")


def bits(tensors):
    wholes = [tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor for tensor in tensors]
    data = b"".join(whole.detach().float().cpu().numpy().tobytes() for whole in wholes)
    return hashlib.sha256(data).hexdigest()[:16]


def result(model, ewc=None):
    springs = [tensor for tensors in (ewc.state_dict() if ewc else {}).values() for tensor in tensors.values()]
    return f"weights {bits(model.parameters())} springs {len(springs)} {bits(springs)}"


def await_replacements(job):
    if "REPLACED" in os.environ:
        await_members(job, int(os.environ["ELASWAVE_WORKERS"]))


def die_once(mark):
    """The first worker that comes here dies; a scenario reaches only the first of a script's trainings."""
    if "REPLACED" not in os.environ:
        return
    path = Path(os.environ["REPLACED"], mark)
    if not path.exists():  # the write sandbox of a replay would let it be made again
        with suppress(FileExistsError):
            path.touch(exist_ok=False)
            os.kill(os.getpid(), signal.SIGKILL)


def perceptron():
    torch.manual_seed(0)
    tasks = [TensorDataset(torch.randn(48, 6), torch.randint(5, (48,))) for _ in range(TASKS)]
    return nn.Sequential(nn.Linear(6, 11), nn.Tanh(), nn.Linear(11, 5)), tasks


def own_loop(job, kind, method):
    model, tasks = perceptron()
    model[0].requires_grad_(method != "frozen")
    names = [name for name, _ in model.named_parameters()]
    ewc = ElasticWeights(model, strength=50, names=names) if method in MEASURING else None
    if kind == "sharded":
        from torch.distributed.fsdp import fully_shard

        fully_shard(model[0])
        fully_shard(model)
    optimizer = OPTIMIZERS[method]([parameter for parameter in model.parameters() if parameter.requires_grad])
    job.keep(model, optimizer, *filter(None, [ewc]), copies=1 if kind == "copies" else None)

    def loss_of(batch):
        return cross_entropy(model(batch[0]), batch[1])

    epochs = 9 if method == "frozen" else 1  # there the script itself decides when a task ends
    for task in tasks:
        for step in job.steps(DataLoader(task, 4, shuffle=True), batches_per_step=4, epochs=epochs):
            for batch in step:
                loss_of(batch).backward()
            if ewc:
                ewc.pull()
            optimizer.step()
            await_replacements(job)
            if step.ends_epoch and epochs > 1:
                break
        if ewc and task is not tasks[-1]:
            ewc.measure(job, [task[index] for index in range(MEASURED)], loss_of, samples_per_step=6)
    return result(model, ewc)


def pipeline(job, method):
    net, tasks = perceptron()
    model = job.pipeline(net, tasks[0], loss=nn.CrossEntropyLoss())
    optimizer = job.shard(OPTIMIZERS[method](net.parameters()), model)
    for attempt in job.attempts():
        with attempt:
            model.forward_backward(attempt.micro_batches)
            optimizer.step()
    return f"weights {bits(model.state_dict().values())} springs 0"


def language_model():
    from transformers import GPT2Config, GPT2LMHeadModel, set_seed

    set_seed(0)
    tasks = [[{"input_ids": ids, "labels": ids} for ids in torch.randint(31, (24, 7))] for _ in range(TASKS)]
    sizes = {"vocab_size": 31, "n_positions": 7, "n_embd": 10, "n_layer": 1, "n_head": 2}
    return GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=0, eos_token_id=0)), tasks


def trainer_arguments(kind, **more):
    from transformers import TrainingArguments

    sizes = {"train_micro_batch_size_per_gpu": 2, "gradient_accumulation_steps": "auto", "gradient_clipping": 1.0}
    sharding = {"fsdp": {"fsdp": True}, "zero2": {"deepspeed": {"zero_optimization": {"stage": 2}, **sizes}}}
    options = {"per_device_train_batch_size": 2, "learning_rate": 0.01, "disable_tqdm": True, "report_to": []}
    options |= {"save_steps": 2, "max_steps": TASK_STEPS, "bf16": "BF16" in os.environ, "use_cpu": True}
    return TrainingArguments(**options | sharding.get(kind, {}) | more)


def under_trainer(kind, method):
    from transformers import TrainerCallback

    from elaswave.continual.ewc_trainer import EWCTrainer
    from elaswave.integrations.transformers import Trainer

    class Awaiting(TrainerCallback):
        def on_step_end(self, *_, **__):
            await_replacements(trainer.job)

    class Mortal(EWCTrainer):
        def compute_loss(self, model, *arguments, **options):
            if model.training and self.state.global_step == TASK_STEPS - 1:
                die_once("at the end of a task")
            if not model.training and number == TASKS - 1:
                die_once("in the last measurement")
            return super().compute_loss(model, *arguments, **options)

    model, tasks = language_model()
    output = os.environ["OUTPUT"]
    resume = os.environ.get("RESUME")
    if method not in MEASURING:
        arguments = trainer_arguments(kind, output_dir=output, max_steps=TASKS * TASK_STEPS, save_steps=TASK_STEPS)
        optimizers = OPTIMIZERS[method](model.parameters()), None
        trainer = Trainer(model, arguments, train_dataset=tasks[0], optimizers=optimizers, callbacks=[Awaiting()])
        trainer.train(resume)
        return result(model)
    model.transformer.h[0].attn.requires_grad_(method != "frozen")
    ewc = ElasticWeights(model, strength=50, names=[name for name, _ in model.named_parameters()])
    for number in range(TASKS - 1 if resume else 1, TASKS):  # a checkpoint has the springs of all tasks before it
        arguments = trainer_arguments(kind, output_dir=f"{output}/{number}")
        optimizer = torch.optim.Adagrad(model.parameters()) if method == "frozen" and number == 1 else None
        trainer = Mortal(model, arguments, train_dataset=tasks[number], optimizers=(optimizer, None), ewc=ewc)
        trainer.add_callback(Awaiting())
        if not resume:
            trainer.measure(tasks[number - 1][:MEASURED])
        trainer.train(resume)
    return result(model, ewc)


def main(kind, method, *settings):
    if kind in ("trainer", "fsdp", "zero2"):
        sys.stdout.write(under_trainer(kind, method) + "\n")
        return
    if kind == "pipeline":
        sizes = [f"--training.steps={TASKS * TASK_STEPS}", "--training.train_batch_size=8"]
        settings = (*sizes, "--training.micro_batch_size=2", *settings)
    with ew.join(ew.load_config(None, settings)) as job:
        sys.stdout.write((pipeline(job, method) if kind == "pipeline" else own_loop(job, kind, method)) + "\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
