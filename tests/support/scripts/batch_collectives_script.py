"""An unedited script whose batches call collectives. The variable CASE says which, and in what framework.

A batch's samples follow from its step and rank, so that every framework's order of data gives the same ones.
SHARDING may be fsdp or zero2. If KILL_MARKER names a file, one rank creates it and kills itself.
"""

import hashlib
import json
import os
import signal
from pathlib import Path
from types import SimpleNamespace

import torch
import torch.distributed as dist
import torch.distributed.nn
from torch.utils.data import DataLoader

CASE = SimpleNamespace(**json.loads(os.environ["CASE"]))
SHARDING = os.environ.get("SHARDING")
ROWS = 2  # of a batch
EPOCHS = 2


class Gather(torch.autograd.Function):
    @staticmethod
    def forward(ctx, part):
        parts = [torch.empty_like(part) for _ in range(dist.get_world_size())]
        dist.all_gather(parts, part.contiguous())
        return torch.stack(parts)

    @staticmethod
    def backward(ctx, gradients):
        gradients = gradients.clone()
        dist.all_reduce(gradients)
        return gradients[dist.get_rank()]


def against(output, negatives):
    return 0.3 * (output @ negatives.flatten(0, -2).T).logsumexp(1).mean()


def longest(output, _):
    length = (output.detach().abs().sum() * 10).long()
    dist.all_reduce(length, op=dist.ReduceOp.MAX)
    return output.square().sum() / (length + 1)


def padded(output, gather):
    """The second collective depends on the first."""
    own = output.detach()[: 1 + dist.get_rank() % ROWS]
    width = int(gather(torch.tensor([len(own)])).max())
    return against(output, gather(torch.nn.functional.pad(own, (0, 0, 0, width - len(own)))))


def chosen(output, _):
    choice = [{"column": int(output[0].argmax()), "weight": 0.1 * (dist.get_rank() + 1)}]
    dist.broadcast_object_list(choice, src=dist.get_world_size() - 1)
    return choice[0]["weight"] * output[:, choice[0]["column"]].mean()


LOSSES = {
    "negatives": lambda output, gather: against(output, gather(output.detach())),
    "gradients by torch": lambda output, _: against(output, torch.cat(dist.nn.all_gather(output))),
    "gradients by hand": lambda output, _: against(output, Gather.apply(output)),
    "variance": lambda output, _: (output - dist.nn.all_reduce(output.mean(0))).square().mean(),
    "longest": longest,
    "padded": padded,
    "chosen": chosen,
}


def die_once(step, line):
    marker = os.environ.get("KILL_MARKER")
    if marker and [step, dist.get_rank(), line] == CASE.kill and not os.path.exists(marker):
        Path(marker).write_text(str(os.getpid()))
        os.kill(os.getpid(), signal.SIGKILL)


class Block(torch.nn.Linear):
    pass


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.first = Block(5, 6)
        self.last = Block(6, 3)

    def forward(self, x):
        return self.last(self.first(x).tanh())


class Work:
    """What it keeps is the same on all ranks, except for `own_sum`."""

    def __init__(self):
        self.rows = 0
        self.losses = []
        self.own_sum = 0.0

    def loss(self, model, step, gather):
        seed = 100 * step + dist.get_rank()
        x = torch.randn(ROWS, 5, generator=torch.Generator().manual_seed(seed))
        output = model(x)
        loss = (output - x[:, :3].sin()).square().mean()
        for line, name in enumerate(CASE.losses):
            die_once(step, line)
            loss = loss + LOSSES[name](output, gather)
        die_once(step, len(CASE.losses))
        rows = torch.tensor(len(x))
        dist.all_reduce(rows)
        self.rows += int(rows)
        self.own_sum += loss.item()
        self.losses.append(gather(loss.detach()).flatten().tolist())
        die_once(step, len(CASE.losses) + 1)
        return loss


def samples():
    return [{"x": torch.zeros(1)} for _ in range(CASE.batches * ROWS)]


def with_trainer(work):
    import transformers

    class Trainer(transformers.Trainer):
        def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
            return work.loss(model, self.state.global_step, self.accelerator.gather)

    fsdp = {"fsdp": True, "fsdp_config": {"version": 2, "transformer_layer_cls_to_wrap": ["Block"]}}
    zero = {"zero_optimization": {"stage": 2}, "train_micro_batch_size_per_gpu": "auto"}
    zero |= {"gradient_accumulation_steps": "auto", "gradient_clipping": "auto"}
    arguments = transformers.TrainingArguments(
        "out",
        use_cpu=True,
        per_device_train_batch_size=ROWS,
        gradient_accumulation_steps=CASE.accumulation,
        num_train_epochs=EPOCHS,
        learning_rate=0.05,
        adam_epsilon=1e-3,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
        **{None: {}, "fsdp": fsdp, "zero2": {"deepspeed": zero}}[SHARDING],
    )
    trainer = Trainer(Net(), arguments, train_dataset=samples())
    trainer.train()
    return trainer


def with_lightning(work):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net()

        def training_step(self, batch, index):
            return work.loss(self.net, self.global_step, self.all_gather)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1, momentum=0.5)

    strategies = lightning.pytorch.strategies
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=CASE.workers,
        strategy=strategies.FSDPStrategy(auto_wrap_policy={Block}) if SHARDING else "ddp",
        max_epochs=EPOCHS,
        accumulate_grad_batches=CASE.accumulation,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(Module(), DataLoader(samples(), ROWS))
    return trainer


def with_accelerate(work):
    from accelerate import Accelerator, DeepSpeedPlugin, FullyShardedDataParallelPlugin
    from torch.distributed.fsdp.wrap import ModuleWrapPolicy

    plugins = {
        None: dict,
        "fsdp": lambda: {"fsdp_plugin": FullyShardedDataParallelPlugin(auto_wrap_policy=ModuleWrapPolicy({Block}))},
        "zero2": lambda: {"deepspeed_plugin": DeepSpeedPlugin(zero_stage=2, gradient_clipping=0.0)},
    }
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=CASE.accumulation, **plugins[SHARDING]())
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
    model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(samples(), ROWS))
    step = 0
    for _ in range(EPOCHS):
        for _ in loader:
            with accelerator.accumulate(model):
                accelerator.backward(work.loss(model, step, accelerator.gather))
                optimizer.step()
                optimizer.zero_grad()
            step += accelerator.sync_gradients
    return model


if __name__ == "__main__":
    work = Work()
    kept = globals()[f"with_{CASE.framework}"](work)  # stock torch may hang when it frees the wrapper of a model
    if work.own_sum != sum(losses[dist.get_rank()] for losses in work.losses):
        os.write(1, b"own sum differs\n")
    digest = hashlib.sha256(repr(work.losses).encode()).hexdigest()
    for key, value in {"rows": work.rows, "losses": work.losses, "digest": digest}.items():
        os.write(1, f"RESULT {key} = {json.dumps(value)};\n".encode())
