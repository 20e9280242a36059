"""A small transformer with a mixture of experts, in any layout; for elaswave, and with STOCK=1 for plain torchrun.

Usage: model_parallel_script.py FOLDER [settings]. The final weights go to FOLDER/weights.pt. The environment has:

    TP, CP, EP, REPLICAS   the degrees; context and expert parallelism exchange their tokens by all-to-all
    BATCHES, STEPS         batches in a step, and steps; an epoch has two
    RECOMPUTES             activation checkpointing
    KILLS                  STEP:PLACE:RANK ..., where a worker is killed once: counted, backward, optimizer or end
    INJECTS                the auxiliary losses inject their gradients, as Megatron's do
    NODE_SIZE              see `pretended_nodes`
    SCHEDULED              an object of the script has a scheduler of torch, and is: kept, kept with shards, or unkept
    STALLS                 replacements never get ready
"""

import hashlib
import os
import signal
import sys
from operator import itemgetter
from pathlib import Path
from types import SimpleNamespace

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed._functional_collectives import all_to_all_single, wait_tensor
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FSDPModule, fully_shard
from torch.distributed.tensor import DTensor, Replicate, Shard, distribute_tensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn import functional
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

if os.environ.get("GLOO_FOR_NCCL"):
    import support.gloo_for_nccl
if os.environ.get("NODE_SIZE"):
    import support.pretended_nodes  # noqa: F401

FOLDER = Path(sys.argv[1])
TP, CP, EP, REPLICAS = (int(os.environ.get(name, "1")) for name in ("TP", "CP", "EP", "REPLICAS"))
BATCHES, STEPS = int(os.environ.get("BATCHES", "3")), int(os.environ.get("STEPS", "5"))
WORDS, LENGTH, WIDTH, HEADS, EXPERTS, TOP = 31, 16, 24, 4, 8, 2
NOW = SimpleNamespace(step=0, job=None)


def reach(place):
    if NOW.job is None or not NOW.job.member.engine.can_communicate:
        return
    kill = f"{NOW.step}:{place}:{NOW.job.rank}"
    if kill in os.environ.get("KILLS", "").split() and not (mark := FOLDER / f"killed-{kill}").exists():
        mark.touch()
        os.kill(os.getpid(), signal.SIGKILL)


class Exchange(torch.autograd.Function):
    @staticmethod
    def forward(context, x, received, sent, group):
        context.way_back = sent, received, group
        return wait_tensor(all_to_all_single(x.contiguous(), received, sent, group))

    @staticmethod
    def backward(context, gradient):
        return wait_tensor(all_to_all_single(gradient.contiguous(), *context.way_back)), None, None, None


class Experts(nn.Module):
    def __init__(self):
        super().__init__()
        self.up = nn.Parameter(0.2 * torch.randn(EXPERTS, WIDTH, 10))
        self.down = nn.Parameter(0.2 * torch.randn(EXPERTS, 10, WIDTH))

    def forward(self, tokens, counts):
        """`counts`: (senders, own experts). Each expert multiplies the tokens of all senders at once."""
        up, down = (self.up.to_local(), self.down.to_local()) if EP > 1 else (self.up, self.down)
        owners = [at % len(up) for at, count in enumerate(counts.flatten().tolist()) for _ in range(count)]
        order = torch.tensor(owners, dtype=torch.int64).argsort(stable=True).to(tokens.device)
        parts = tokens[order].split(counts.sum(0).tolist())
        return torch.cat([functional.gelu(part @ up[at]) @ down[at] for at, part in enumerate(parts)])[order.argsort()]


class Mixture(nn.Module):
    """Its router is balanced by a bias, and by an auxiliary loss."""

    def __init__(self, dense, sparse):
        super().__init__()
        self.router, self.experts = nn.Linear(WIDTH, EXPERTS), Experts()
        self.register_buffer("bias", torch.zeros(EXPERTS))
        self.register_buffer("counts", torch.zeros(EXPERTS))
        self.group = sparse["ep"].get_group() if EP > 1 else None
        self.tp_mesh = dense["tp"]

    def forward(self, x):
        tokens = x.flatten(0, 1)
        shares = self.router(tokens).softmax(-1)
        chosen = (shares + self.bias).topk(TOP).indices
        counts = self.count(chosen)
        self.counts += counts
        auxiliary = (shares.mean(0) * counts).sum() / len(tokens)
        if TP > 1 and EP > 1:  # each of the workers that have these tokens sends some
            own = DTensor.from_local(tokens, self.tp_mesh, [Replicate()]).redistribute(placements=[Shard(0)])
            answers = self.ask(own.to_local(), chosen.chunk(TP)[self.tp_mesh.get_local_rank()])
            answers = DTensor.from_local(answers, self.tp_mesh, [Shard(0)]).redistribute(placements=[Replicate()])
            answers = answers.to_local()
        else:
            answers = self.ask(tokens, chosen)
        return (answers * shares.gather(1, chosen)[..., None]).sum(1).view_as(x), auxiliary

    def count(self, chosen):
        return (chosen.reshape(-1, 1) == torch.arange(EXPERTS, device=chosen.device)).sum(0)

    def ask(self, tokens, chosen):
        order = chosen.flatten().argsort(stable=True)
        own_counts = self.count(chosen).view(EP, -1)
        counts = (wait_tensor(all_to_all_single(own_counts, None, None, self.group)) if EP > 1 else own_counts).cpu()
        reach("counted")
        sent, received = own_counts.sum(1).tolist(), counts.sum(1).tolist()
        arrived = self.send(tokens[order // TOP], received, sent)
        return self.send(self.experts(arrived, counts), sent, received)[order.argsort()].view(-1, TOP, WIDTH)

    def send(self, tokens, received, sent):
        return Exchange.apply(tokens, received, sent, self.group) if EP > 1 else tokens


class Block(nn.Module):
    def __init__(self, dense, sparse):
        super().__init__()
        self.norm, self.qkv, self.out = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 3 * WIDTH), nn.Linear(WIDTH, WIDTH)
        self.feed = nn.Sequential(nn.Linear(WIDTH, 40), nn.GELU(), nn.Linear(40, WIDTH))
        self.mixture = Mixture(dense, sparse)
        self.context = dense["cp"].get_group()

    def swap(self, x):
        return Exchange.apply(x, None, None, self.context) if CP > 1 else x

    def compute(self, x):
        size, length, _ = x.shape
        mixed = self.qkv(self.norm(x)).view(size, length, 3, CP, HEADS // CP, -1)
        whole = self.swap(mixed.permute(3, 1, 2, 0, 4, 5)).flatten(0, 1)  # all positions of some heads
        queries, keys, values = whole.permute(1, 2, 3, 0, 4)
        future = torch.ones(LENGTH, LENGTH, dtype=torch.bool, device=x.device).triu(1)
        attended = (queries @ keys.mT / 3).masked_fill(future, -torch.inf).softmax(-1) @ values
        own = self.swap(attended.permute(2, 0, 1, 3).unflatten(0, (CP, length)))  # some positions of all heads
        x = x + self.out(own.permute(2, 1, 0, 3, 4).flatten(2))
        if x.requires_grad:
            x.register_hook(lambda _: reach("backward"))
        answers, auxiliary = self.mixture(x)
        return x + answers + self.feed(x), auxiliary

    def forward(self, x):
        return checkpoint(self.compute, x, use_reentrant=False) if os.environ.get("RECOMPUTES") else self.compute(x)


class Injection(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, auxiliary):
        return x.view_as(x)

    @staticmethod
    def backward(ctx, gradient):
        return gradient, gradient.new_tensor(0.1)


class Model(nn.Module):
    def __init__(self, dense, sparse):
        super().__init__()
        self.embedding, self.head = nn.Embedding(WORDS, WIDTH), nn.Linear(WIDTH, WORDS)
        self.blocks = nn.ModuleList(Block(dense, sparse) for _ in range(2))

    def forward(self, text, labels):
        """The mean loss of the labels, with the auxiliary ones."""
        x, loss = self.embedding(text), 0.0
        for block in self.blocks:
            x, auxiliary = block(x)
            if "INJECTS" in os.environ:
                x = Injection.apply(x, auxiliary)
            else:
                loss = loss + 0.1 * auxiliary
        return loss + functional.cross_entropy(self.head(x).flatten(0, 1), labels.flatten())


def build(device):
    per_replica = dist.get_world_size() // REPLICAS
    shape = (REPLICAS, per_replica // CP // TP, CP, TP)
    dense = init_device_mesh(device.type, shape, mesh_dim_names=("replicate", "shard", "cp", "tp"))
    of_shards = dense["shard", "cp"]._flatten("fsdp")
    sparse = None
    if EP > 1:
        sparse = init_device_mesh(
            device.type, (REPLICAS, per_replica // EP, EP), mesh_dim_names=("replicate", "efsdp", "ep")
        )
    of_dense = dense["replicate", "fsdp"] if REPLICAS > 1 else of_shards
    torch.manual_seed(0)
    model = Model(dense, sparse).to(device)
    for block in model.blocks:
        if TP > 1:
            parallelize_module(block.feed, dense["tp"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
        if EP > 1:
            experts = block.mixture.experts
            for name, weight in [*experts.named_parameters()]:
                setattr(experts, name, nn.Parameter(distribute_tensor(weight.detach(), sparse["ep"], [Shard(0)])))
            fully_shard(experts, mesh=sparse["replicate", "efsdp"] if REPLICAS > 1 else sparse["efsdp"])
        fully_shard(block, mesh=of_dense)
    fully_shard(model, mesh=of_dense)
    return model, torch.optim.AdamW(model.parameters(), lr=1e-2, eps=1e-3, foreach=False), dense


def make_batches():
    """With very different numbers of labels, so that a wrong weight shows; each piece has some."""
    generator = torch.Generator().manual_seed(1)
    batches = []
    for number in range(2 * BATCHES):
        text = (torch.randint(WORDS, (3, 1), generator=generator) + (1 + number % 3) * torch.arange(LENGTH + 1)) % WORDS
        is_ignored = torch.rand(3, LENGTH, generator=generator) < 0.3 * (number % 4)
        is_ignored[0, ::4] = False
        batches.append((text[:, :-1], text[:, 1:].masked_fill(is_ignored, -100)))
    return batches


def piece_of(batch, piece, device):
    text, labels = (part.chunk(CP, 1)[piece] for part in batch)
    return text.to(device), labels.to(device), int((labels >= 0).sum())


def mixtures(model):
    return [block.mixture for block in model.blocks]


def update(model, optimizer):
    by_mesh = {}
    for parameter in model.parameters():
        by_mesh.setdefault(parameter.device_mesh.mesh_dim_names, []).append(parameter)
    norms = [nn.utils.get_total_norm([one.grad for one in group]).full_tensor() for group in by_mesh.values()]
    norm = torch.stack(norms).norm()
    for group in by_mesh.values():
        nn.utils.clip_grads_with_norm_(group, 0.5, norm)
    optimizer.step()
    reach("optimizer")
    optimizer.zero_grad()
    for mixture in mixtures(model):
        mixture.bias += 0.01 * (mixture.counts.mean() - mixture.counts).sign()
        mixture.counts.zero_()
    return float(norm)


def finish(model, is_main):
    reach("end")
    weights = {name: weight.full_tensor().detach().cpu() for name, weight in model.named_parameters()}
    weights |= {name: buffer.cpu() for name, buffer in model.named_buffers()}
    if is_main():
        torch.save(weights, FOLDER / "weights.pt")
        digest = hashlib.sha256(b"".join(weight.numpy().tobytes() for weight in weights.values()))
        sys.stdout.write(f"bits {digest.hexdigest()[:16]}\n")


def train_plainly():
    dist.init_process_group("gloo")
    device = torch.device("cpu")
    model, optimizer, dense = build(device)
    for module in model.modules():
        if isinstance(module, FSDPModule):
            module.set_gradient_divide_factor(1.0)
            module.set_force_sum_reduction_for_comms(True)
    batches = make_batches()
    for number in range(STEPS):
        of_step = batches[number % 2 * BATCHES :][:BATCHES]
        total_tokens = sum(int((labels >= 0).sum()) for _, labels in of_step)
        total = torch.zeros(())
        for first in range(0, BATCHES, dist.get_world_size() // (TP * CP)):
            own = first + dist.get_rank() // (TP * CP)
            counts_before = [mixture.counts.clone() for mixture in mixtures(model)]
            text, labels, tokens = piece_of(of_step[own % BATCHES], dense["cp"].get_local_rank(), device)
            loss = model(text, labels) * (tokens * (own < BATCHES) / total_tokens)
            loss.backward()
            total += loss.detach() / TP
            for mixture, counts in zip(mixtures(model), counts_before, strict=True):
                mixture.counts.copy_(mixture.counts if own < BATCHES else counts)
        for summed in (total, *(mixture.counts for mixture in mixtures(model))):
            dist.all_reduce(summed)
        norm = update(model, optimizer)
        if dist.get_rank() == 0:
            sys.stdout.write(f"step {number + 1} loss {float(total)!r} norm {norm!r}\n")
    finish(model, lambda: dist.get_rank() == 0)
    dist.destroy_process_group()


class Schedules:
    def __init__(self, model, optimizer):
        self.rate = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step))
        self.parts = [self.rate, model] if os.environ["SCHEDULED"] == "kept with shards" else [self.rate]

    def state_dict(self):
        return [part.state_dict() for part in self.parts]

    def load_state_dict(self, states):
        for part, state in zip(self.parts, states, strict=True):
            part.load_state_dict(state)


def train_elastically():
    import elaswave as ew

    if "STALLS" in os.environ and any(FOLDER.glob("killed-*")):
        signal.pause()
    with ew.join(ew.load_config(None, sys.argv[2:])) as job:
        model, optimizer, dense = build(job.device)
        piece = dense["cp"].get_local_rank()  # remembered, as scripts do
        job.keep(model, optimizer, buffers={"*.counts": "sum"})
        schedules = Schedules(model, optimizer) if "SCHEDULED" in os.environ else None
        if schedules and os.environ["SCHEDULED"] != "unkept":
            job.keep(schedules)
        NOW.job = job
        loader = DataLoader(make_batches(), collate_fn=itemgetter(0))
        for step in job.steps(loader, batches_per_step=BATCHES, steps=STEPS):
            NOW.step = step.number
            for batch in step:
                text, labels, tokens = piece_of(batch, piece, job.device)
                step.weigh(tokens)
                loss = model(text, labels)
                loss.backward()
                step.log(loss=loss)
            norm = update(model, optimizer)
            if schedules:
                schedules.rate.step()
            if job.is_main:
                assert dist.get_rank() == 0, "libraries gather and save on torch's rank 0"
                sys.stdout.write(f"step {step.number} loss {step['loss']!r} norm {norm!r}\n")
        finish(model, lambda: job.is_main)


if __name__ == "__main__":
    train_plainly() if os.environ.get("STOCK") else train_elastically()
