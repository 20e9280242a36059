"""Scripts with `fully_shard` as people write them: a small transformer, whose sizes fit no number of workers.

Prints losses, and a digest of every bit of weights and optimizers. Usage: sharded_script.py KIND [settings]
"""

import hashlib
import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from support.paced import pause
from support.replaced import await_members
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import DataParallelMeshDims, MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor, Shard, distribute_module
from torch.distributed.tensor.parallel import loss_parallel
from torch.nn.functional import cross_entropy, scaled_dot_product_attention
from torch.nn.utils import clip_grad_norm_
from torch.utils.data import DataLoader, TensorDataset

import elaswave as ew

WORDS, WIDTH, HEADS, LENGTH = 67, 44, 4, 24


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.before, self.behind = nn.LayerNorm(WIDTH), nn.LayerNorm(WIDTH)
        self.qkv, self.out = nn.Linear(WIDTH, 3 * WIDTH), nn.Linear(WIDTH, WIDTH)
        self.wide = nn.Sequential(nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH), nn.Dropout(0.1))

    def forward(self, x):
        parts = self.qkv(self.before(x)).unflatten(-1, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        x = x + self.out(scaled_dot_product_attention(*parts, is_causal=True).transpose(1, 2).flatten(2))
        return x + self.wide(self.behind(x))


class Model(nn.Module):
    """`rich`: with a batch norm, a frozen part, a part that most batches leave out, and tied weights."""

    def __init__(self, rich=False):
        super().__init__()
        self.words, self.places = nn.Embedding(WORDS, WIDTH), nn.Embedding(LENGTH, WIDTH)
        self.blocks = nn.ModuleList(Block() for _ in range(2))
        self.norm, self.head = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, WORDS, bias=False)
        self.scale = nn.BatchNorm1d(LENGTH) if rich else nn.Identity()
        self.seldom = nn.Linear(WIDTH, WIDTH) if rich else None
        if rich:
            self.head.weight = self.words.weight
            self.places.requires_grad_(False)

    def forward(self, ids):
        x = self.scale(self.words(ids) + self.places.weight)
        for block in self.blocks:
            x = block(x)
        if self.seldom is not None and ids[0, 0] % 8 == 0:
            x = x + self.seldom(x)
        return self.head(self.norm(x))


def whole(value):
    return value.full_tensor() if isinstance(value, DTensor) else value


def bits(*things):
    """Digest of every bit of parameters, buffers and optimizers; every worker calls this."""
    found = hashlib.sha256()
    for thing in things:
        if isinstance(thing, torch.optim.Optimizer):
            values = [one for state in thing.state.values() for one in state.values()]
        else:
            values = [*thing.values()] if isinstance(thing, dict) else [*thing.parameters(), *thing.buffers()]
        for value in values:
            found.update(whole(value).detach().cpu().contiguous().numpy().tobytes())
    return found.hexdigest()[:16]


def loss_of(model, ids):
    return cross_entropy(model(ids[:, :-1]).flatten(0, 1), ids[:, 1:].flatten())


class Muon(torch.optim.Muon):
    """With KILLED_ONCE, a file: rank 1 is killed in step 5, when it has got its matrices."""

    is_doomed = False

    def step(self, closure=None):
        if self.is_doomed and not (marker := Path(os.environ["KILLED_ONCE"])).exists():
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        super().step(closure)


def optimizers_of(model):
    """With WHOLE, such that need whole parameters: for a matrix, for a state of other shapes, and for its rounding."""
    if "WHOLE" not in os.environ:
        return [torch.optim.AdamW(model.parameters(), lr=1e-2)]
    first, *matrices = [weight for weight in model.parameters() if weight.ndim == 2]
    vectors = [weight for weight in model.parameters() if weight.ndim == 1]
    return [
        torch.optim.AdamW([first, *vectors], lr=1e-2, fused=True),
        Muon(matrices[:-2], lr=1e-2),
        torch.optim.Adafactor(matrices[-2:]),
    ]


def simple(job, loader, *, shards=True, mesh=None):
    model = Model().to(job.device)
    for block in [*model.blocks, model] if shards else ():
        fully_shard(block, mesh=mesh)
    optimizers = optimizers_of(model)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizers[0], 4, 0.5)
    job.keep(model, *optimizers, scheduler)
    for step in job.steps(loader, batches_per_step=6, steps=int(os.environ.get("STEPS", "10"))):
        for (ids,) in step:
            loss = loss_of(model, ids.to(job.device))
            loss.backward()
            step.log(loss=loss)
        clip_grad_norm_(model.parameters(), 0.5)
        for optimizer in optimizers:
            optimizer.step()
        scheduler.step()
        say(job, step)
    return model, *optimizers


def check_all_to_all(mesh, step):
    """As on a GPU, where DTensor turns rows into columns by it."""
    matrix, rank = torch.arange(24.0).view(4, 6), mesh.get_local_rank()
    columns = torch.ops._dtensor.shard_dim_alltoall(matrix.chunk(2)[rank], 0, 1, mesh.get_group().group_name)
    assert step.number > 1 or torch.equal(columns, matrix.chunk(2, 1)[rank])


def partners(job, loader):
    """As torchtitan trains: two workers compute each layer together, also the loss."""
    from support.models.llama import divided

    mesh = job.mesh(tp=2)
    model = divided(mesh)
    optimizers = optimizers_of(model)
    job.keep(model, *optimizers)
    for step in job.steps(loader, batches_per_step=4, steps=int(os.environ.get("STEPS", "8"))):
        for (ids,) in step:
            with loss_parallel():
                loss = loss_of(model, ids)
                loss.backward()
            step.log(loss=loss.detach().full_tensor())
        clip_grad_norm_(model.parameters(), 0.5)
        for optimizer in optimizers:
            optimizer.step()
        if "WHOLE" in os.environ and not job.member.engine.loop.is_catching_up:  # a replay exchanges nothing
            check_all_to_all(mesh["tp"], step)
        say(job, step)
    return model, *optimizers


def replicas(job, loader):
    """Every shard is on two workers."""
    mesh = init_device_mesh(
        "cpu", (max(1, dist.get_world_size() // 2), min(2, dist.get_world_size())), mesh_dim_names=("many", "few")
    )
    return simple(job, loader, mesh=mesh)


class Perceptron(nn.Sequential):
    """Its parameters and activations lie on one mesh of all workers."""

    def forward(self, ids):
        inputs = nn.functional.one_hot(ids, WORDS).float()
        return super().forward(DTensor.from_local(inputs, self.mesh, [Shard(0)] * self.mesh.ndim)).to_local()


def named(job, loader):
    """With `dp_mesh_dims`, and a hook that gathers for `state_dict()`."""
    size = dist.get_world_size()
    mesh = init_device_mesh("cpu", (max(1, size // 2), min(2, size)), mesh_dim_names=("many", "few"))
    model = distribute_module(Perceptron(nn.Linear(WORDS, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WORDS)), mesh)
    model.mesh = mesh
    model.register_state_dict_post_hook(lambda _, state, *more: state.update({"0.bias": whole(state["0.bias"]) * 2}))
    for part in (model[0], model):
        fully_shard(part, mesh=mesh, dp_mesh_dims=DataParallelMeshDims(shard="few", replicate="many"))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    job.keep(model, optimizer)
    for step in job.steps(loader, batches_per_step=4, steps=5):
        for (ids,) in step:
            loss = loss_of(model, ids)
            loss.backward()
            step.log(loss=loss)
        optimizer.step()
        say(job, step)
    return model, optimizer


def experts(job, loader, *, shards):
    """The routers have an auxiliary loss, and biases that follow the tokens which all batches send to an expert."""
    from transformers import Qwen3MoeConfig, Qwen3MoeForCausalLM

    sizes = {"hidden_size": 16, "moe_intermediate_size": 8, "num_attention_heads": 2, "num_key_value_heads": 1}
    routing = {"num_experts": 5, "num_experts_per_tok": 2, "output_router_logits": True, "router_aux_loss_coef": 0.5}
    model = Qwen3MoeForCausalLM(Qwen3MoeConfig(vocab_size=WORDS, num_hidden_layers=1, **sizes, **routing))
    router = model.model.layers[0].mlp.gate
    router.register_buffer("counts", torch.zeros(5))
    router.register_buffer("balance", torch.zeros(5))

    def route(router, inputs, outputs):
        logits, weights, _ = outputs
        chosen = (logits.softmax(-1) + router.balance).topk(2).indices
        router.counts += chosen.flatten().bincount(minlength=5)
        return logits, weights, chosen

    router.register_forward_hook(route)
    for part in [*model.model.layers, model] if shards else ():
        fully_shard(part)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    job.keep(model, optimizer, buffers={"*.counts": "sum"})
    for step in job.steps(loader, batches_per_step=4, steps=4):
        for (ids,) in step:
            output = model(ids, labels=ids)
            output.loss.backward()
            step.log(loss=output.aux_loss)
        optimizer.step()
        assert not job.is_main or router.counts.sum() == 2 * 4 * 4 * (LENGTH + 1)
        router.balance += 0.01 * (router.counts.mean() - router.counts).sign()
        router.counts.zero_()
        say(job, step)
    return model, optimizer


def rich(job, loader, *, compiles=False):
    model = Model(rich=True)
    policy = MixedPrecisionPolicy(torch.bfloat16, torch.float32, output_dtype=torch.float32)
    for number, block in enumerate(model.blocks):
        if compiles:
            block.compile(backend="aot_eager")
        model.blocks[number] = checkpoint_wrapper(block)
        fully_shard(model.blocks[number], mp_policy=policy)
    fully_shard(model)
    inner = [one for block in model.blocks for one in block.parameters()]
    rest = [one for one in model.parameters() if not any(one is other for other in inner)]
    unsharded_steps = torch.optim.Muon([inner.pop(4)], lr=1e-2)
    optimizers = torch.optim.AdamW(inner, lr=1e-2), torch.optim.SGD(rest, lr=0.1, momentum=0.9), unsharded_steps
    mean, seen = {name: one.detach().clone() for name, one in model.named_parameters()}, []
    job.keep(model, *optimizers, mean)
    for step in job.steps(loader, batches_per_step=5, steps=int(os.environ.get("STEPS", "6"))):
        for group in optimizers[1].param_groups:
            group["lr"] = 0.1 / step.number
        for (ids,) in step:
            step.weigh(len(ids) * LENGTH)
            loss = loss_of(model, ids)
            loss.backward()
            step.log(loss=loss)
        clip_grad_norm_(model.parameters(), 0.05)
        for optimizer in optimizers:
            optimizer.step()
        for name, one in model.named_parameters():
            mean[name].lerp_(one.detach(), 0.1)
        if step.number % 3 == 0:
            seen.append(evaluate(job, model, loader))
        say(job, step)
    seen.append(evaluate(job, model, loader))
    if job.is_main:
        sys.stdout.write(f"evaluated {[one.hex() for one in seen]}\n")
    return model, *optimizers, mean


def evaluate(job, model, loader):
    found = job.share(DataLoader(loader.dataset, 100))
    model.eval()
    with torch.no_grad():
        for (ids,) in found:
            found.log(loss=loss_of(model, ids))
    model.train()
    return found["loss"]


def say(job, step):
    if dist.is_initialized() and job.is_main:
        assert dist.get_rank() == 0, "libraries gather and save on torch's rank 0"
    if job.is_main:
        sys.stdout.write(f"step {step.number} loss {step['loss'].hex()}\n")
    Muon.is_doomed = "KILLED_ONCE" in os.environ and (job.rank, step.number) == (1, 4)
    pause(step.number)
    if str(step.number) == os.environ.get("COMPLETE_AT"):
        await_members(job, 4)


def main():
    what, *settings = sys.argv[1:]
    torch.manual_seed(0)
    text = torch.randint(0, WORDS, (512, LENGTH + 1)).cumsum(1) % WORDS
    loader = DataLoader(TensorDataset(text), 4, shuffle=True)
    with ew.join(ew.load_config(None, settings)) as job:
        if what in ("rich", "compiled"):
            kept = rich(job, loader, compiles=what == "compiled")
        elif what in ("experts", "plain_experts"):
            kept = experts(job, loader, shards=what == "experts")
        elif what in ("partners", "replicas", "named"):
            kept = globals()[what](job, loader)
        else:
            kept = simple(job, loader, shards=what == "simple")
        found = bits(*kept)
        if job.is_main:
            sys.stdout.write(f"bits {found}\n")


if __name__ == "__main__":
    main()
