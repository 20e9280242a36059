"""The batches of a DataLoader by number, and evaluations whose batches the workers share.

Every worker reads the whole sampler, which is cheap, but loads only the samples of its own batches.
"""

import copy
import hashlib
import itertools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence, Sized
from contextlib import suppress
from typing import TYPE_CHECKING, Any, cast

import numpy as np
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset, sampler

from elaswave.base.device import PendingRead, finish_reads
from elaswave.config import ENDLESS
from elaswave.errors import ConfigError, PeerLost
from elaswave.run.events import StepPart
from elaswave.script.data import streams
from elaswave.script.data.epochs import BEHIND, DATA, EVALUATION, Place, kept_by, seed_all
from elaswave.script.data.generators import OwnGenerators, restoring
from elaswave.script.data.order import Order
from elaswave.script.data.streams import Ahead, Coming, Lanes, Whole, without_batches
from elaswave.script.replay.replay import Kind
from elaswave.script.variables.values import digest_of
from elaswave.state import states
from elaswave.state.rng import key_of

if TYPE_CHECKING:
    from elaswave.engines.loop.loop import Loop
    from elaswave.engines.loop.step import Step

PROBES = 4  # samples hashed into the identity of a data set, together with its length


class Seeded:
    """Loads a batch, with all generators seeded by its place; each process of a loader has its own copy."""

    def __init__(self, loader: Any, seed: int) -> None:
        self._dataset = loader.dataset
        self._collate = loader.collate_fn
        self._seed = seed
        self._attributes = list(kept_by([self._dataset]))
        self._others: OwnGenerators | None = None

    def __getitems__(self, wanted: Sequence[Any]) -> Any:
        """The batch of a place, which comes before its indices."""
        place, *indices = wanted
        return self._drawing(place, lambda: self._collate(self._samples(indices)))

    def probe(self, index: int) -> list[Any]:
        return self._drawing((0, index), lambda: self._samples([index]))

    def _samples(self, indices: Sequence[Any]) -> list[Any]:
        together = getattr(self._dataset, "__getitems__", None)
        return together(indices) if together else [self._dataset[index] for index in indices]

    def _drawing(self, place: Place, load: Callable[[], Any]) -> Any:
        if self._others is None:  # not before: `worker_init_fn` may make generators, and so may the first batch
            others = self._others = OwnGenerators()
            roots = {"dataset": self._dataset, "collate_fn": self._collate}
            others.find(roots, self._attributes)
            batch = self._drawing(place, load)
            if not others.find(roots, self._attributes):
                return batch
        seed_all(self._seed, DATA, *place, own=self._attributes)
        with self._others.seeded(self._seed, DATA, *place):
            return load()


class Batches:
    """The batches of a script's loader, in any order.

    `by_end`: the loop ends with one pass over iterable data, so every worker must see where that ends.
    """

    def __init__(self, loader: Any, seed: int, ahead: Coming, per_step: int = 1, *, by_end: bool = False) -> None:
        if not isinstance(loader, DataLoader):
            why = "give a torch.utils.data.DataLoader; for a data set: DataLoader(data, batch_size, shuffle=True)"
            raise ConfigError("loader", type(loader).__name__, why)
        if isinstance(loader.sampler, DistributedSampler):
            why = "gives each rank other samples; leave it out and use shuffle=True, as elaswave shares out the batches"
            raise ConfigError("loader.sampler", "DistributedSampler", why)
        is_stream = isinstance(loader.dataset, IterableDataset)
        if not is_stream and loader.batch_sampler is None:
            raise ConfigError("loader", "batch_size=None", "a step is divided into batches; give batch_size")
        self._loader = loader
        self._seed = seed
        self._ahead = ahead
        self._order: Order | None = None
        self._loading: Ahead | None = None
        self._loads = -1
        self._copied = ""
        self._per_step = per_step
        self._by_end = by_end
        self.stream = self._open_stream() if is_stream else None
        if self.size(0) == 0:
            raise without_batches(loader.dataset)

    def _open_stream(self) -> Lanes | Whole:
        loader = self._loader
        per_step = self._per_step
        found = 0 if self._by_end else streams.count(loader.dataset, per_step * max(1, loader.num_workers))
        return Lanes(loader, self._seed, self._ahead, found) if found else Whole(loader, self._seed, per_step)

    def reseed(self, seed: int) -> None:
        if seed != self._seed:
            self.close()
            self._seed = seed
            self._order = None
            self._loading = None
            self.stream = self.stream and self._open_stream()

    def size(self, epoch: int, needed: range = range(0)) -> int | None:
        """Batches of an epoch, by the sampler as it is now; None when the length of the data is unknown.

        `needed`: the batches of the next step; see `Order.size`.
        """
        if self.stream:
            return None
        loader = self._loader
        is_plain = type(loader.batch_sampler) is BatchSampler and type(loader.sampler).__module__ == sampler.__name__
        is_drawn = self._order is not None and self._order.epoch == epoch
        # Other samplers may decide anew each time how many batches there are; within an epoch, its order is needed.
        if is_plain and not is_drawn and not 0 < needed.start < len(loader):
            return len(loader)
        return self._order_of(epoch).size(needed)

    def whole_size(self) -> int | None:
        """Batches of the first epoch, if their exact number is known."""
        size = self.size(0)
        return size if size is not None and size < ENDLESS else None

    def identity(self) -> str:
        """Digest by which workers notice different data; for iterable data only the name of its class."""
        if self.stream:
            return f"{type(self._loader.dataset).__name__} (iterable)"
        data = Seeded(self._loader, self._seed)
        size = len(cast(Sized, self._loader.dataset))
        probes = sorted({number * (size - 1) // (PROBES - 1) for number in range(PROBES)})
        present = self._order
        first, last = self._order_of(0).ends
        self._order = present or self._order
        found = hashlib.sha256(f"{size} {first} {last}".encode())
        for number in probes:
            for leaf in tree_leaves(data.probe(number)):
                found.update(_bytes_of(leaf))
        return found.hexdigest()[:16]

    def get(self, place: Place) -> Any:
        if self.stream:
            return self.stream.get(place)
        if self._loading is None:
            data = Seeded(self._loader, self._seed)
            self._loading = Ahead(self._loader, data, self._coming, self._wanted, self._needs_new_processes)
        return self._loading.get(place)

    def get_alone(self, place: Place) -> Any:
        """One batch, without leaving processes of the loader behind."""
        if not self.stream:
            return Seeded(self._loader, self._seed).__getitems__(self._wanted(place))
        batch = self.stream.get(place)
        self.stream.close()
        return batch

    def close(self) -> None:
        for one in (self._loading, self.stream):
            if one is not None:
                one.close()

    def left(self, place: Place, most: int) -> int:
        """Number of batches from here to the end of a pass over iterable data, up to `most`."""
        assert isinstance(self.stream, Whole)
        found = self.stream.left(place, most)
        if not found and not place[1]:
            raise without_batches(self._loader.dataset)
        return found

    def order(self) -> Any:
        """The order of the present epoch, if it can't be drawn again: the script may have changed its sampler since."""
        is_plain = type(self._loader.sampler) in (sampler.RandomSampler, sampler.SequentialSampler)
        if self.stream or (is_plain and type(self._loader.batch_sampler) is BatchSampler):
            return None
        if self._order is None or not self._order.is_listed:
            return None
        epoch = self._order.epoch
        batches = self._order.batches
        indices = [*itertools.chain.from_iterable(batches)]
        are_numbers = set(map(type, indices)) <= {int}
        return [epoch, [*map(len, batches)], torch.tensor(indices).long() if are_numbers else indices]

    def redraw(self) -> None:
        """Forget the order of the present epoch, as the sampler or the data have changed."""
        self._order = None

    def resume(self, state: Mapping[str, Any]) -> None:
        """Resume from a saved state; states without `stream` are of iterable data that every worker read whole."""
        self.redraw()
        if state.get("order"):
            epoch, sizes, indices = state["order"]
            each = iter(indices.tolist() if isinstance(indices, torch.Tensor) else indices)
            self._order = Order(epoch, [[*itertools.islice(each, size)] for size in sizes])
        if self.stream and "stream" in state:
            self.stream.resume(state["stream"])
        elif self.stream:
            self.stream.close()
            self.stream = Whole(self._loader, self._seed, self._per_step)

    def _order_of(self, epoch: int) -> Order:
        if self._order is None or self._order.epoch != epoch:
            self._order = Order.drawn(self._loader, self._seed, epoch)
        return self._order

    def _coming(self, place: Place) -> Iterator[Place]:
        """What this worker will need after a place; a sampler without a length may end before."""
        order = self._order_of(place[0])
        return itertools.takewhile(lambda later: order.get(later[1]) is not None, self._ahead(place))

    def _wanted(self, place: Place) -> list[Any]:
        epoch, number = place
        indices = self._order_of(epoch).get(number)
        if indices is None:
            raise ConfigError("loader.sampler", f"epoch {epoch}", f"has no batch {number}, though its length says so")
        return [place, *indices]

    def _needs_new_processes(self, place: Place) -> bool:
        """Whether the script has perhaps changed what the loader's processes have a copy of."""
        loader = self._loader
        is_new = place[0] != self._loads
        self._loads = place[0]
        if not loader.persistent_workers or not is_new:
            return not loader.persistent_workers
        before = self._copied
        self._copied = digest_of({"data": loader.dataset, "collate_fn": loader.collate_fn})
        return self._copied != before


def _bytes_of(leaf: Any) -> bytes:
    """Bytes of a part of a sample; for an object without a stable representation, the name of its class."""
    if isinstance(leaf, torch.Tensor):
        return leaf.detach().cpu().contiguous().view(-1).view(torch.uint8).numpy().tobytes()
    if isinstance(leaf, np.ndarray):
        return np.ascontiguousarray(leaf).tobytes()
    plain = leaf is None or isinstance(leaf, bool | int | float | str | bytes)
    return (repr(leaf) if plain else type(leaf).__name__).encode()


class Shared:
    """Batches of which every worker computes a part, with means and sums of logged numbers.

    Attributes:
        means: over all batches, by name.
        totals: sums over all batches, by name.
        collected: after the loop, the values given to `collect`, in order of batch, on every worker.
    """

    def __init__(self, loop: "Loop") -> None:
        self._loop = loop
        self._weight = 1.0
        self._logged = dict[str, float | torch.Tensor]()
        self.means: dict[str, float] = {}
        self.totals: dict[str, float] = {}
        self._mine: dict[int, Any] = {}
        self.collected: list[Any] = []

    def weigh(self, count: float | torch.Tensor) -> None:
        """Set the weight of the current batch, such as its number of tokens if its loss is a mean over them."""
        self._weight = float(count)
        if not 0 <= self._weight < math.inf:
            raise ConfigError("weigh", self._weight, "give how many tokens or samples the batch has")

    def log(self, **values: float | torch.Tensor) -> None:
        """Log numbers of the current batch; after the loop `[name]` is their mean and `total(name)` their sum."""
        for name, value in values.items():
            if isinstance(value, torch.Tensor) and value.numel() != 1:
                raise ConfigError("log", f"{name} of shape {tuple(value.shape)}", "give one number for the batch")
            if isinstance(value, torch.Tensor) and not value.is_cpu:
                self._logged[name] = value.detach().clone()  # read later, so that the host doesn't wait here
            else:
                self._logged[name] = float(value.detach() if isinstance(value, torch.Tensor) else value)

    def collect(self, value: Any) -> None:
        """Share a value of the current batch with all workers, such as predictions: tensors, numbers, lists of them."""
        self._mine[self._loop.shares.current] = value

    def __getitem__(self, name: str) -> float:
        """Mean of a logged number over all batches, weighted by `weigh`; the same on every worker."""
        return self._value_of(self.means, name)

    def total(self, name: str) -> float:
        """Sum of a logged number over all batches; the same on every worker."""
        return self._value_of(self.totals, name)

    def _value_of(self, values: Mapping[str, float], name: str) -> float:
        if name in values:
            return values[name]
        if self._loop.behind:
            return math.nan
        known = ", ".join(values) or "nothing"
        raise KeyError(f"{name!r}: known is {known}; log it in the loop over the batches, and read it after that loop")

    def _results(self) -> list[Any]:
        """For the journal; see `_learn`."""
        return [dict(self.means), dict(self.totals), self._loop.replay.encode(self.collected)]

    def _learn(self, results: Sequence[Any] | None) -> None:
        """In a replay: take what the batches of the others have led to."""
        if results is not None:
            self.means, self.totals, collected = results[:3]
            self.collected = self._loop.replay.decode(collected) or []

    def _begin_batch(self) -> None:
        self._weight = 1.0
        self._logged = {}
        self._mine.pop(self._loop.shares.current, None)  # of an earlier pass

    def _end_batch(self) -> dict[str, Any]:
        return {"weight": self._weight, "logged": self._logged}

    def _exchange(self) -> list[Any]:
        """The collected values of all workers, in order of batch."""
        loop = self._loop
        every = dict[int, Any]()
        group = loop.crew.group
        mine = {number: self._mine[number] for number in loop.shares.done if number in self._mine}
        for member in range(group.size):
            every |= states.broadcast(group, mine if member == group.rank else None, member, loop.member.device)
        return [every[number] for number in sorted(every)]

    def _average(self, done: Mapping[int, dict[str, Any]]) -> None:
        """Compute means and sums of logged numbers, over the batches that have them, in order of batch."""
        for name in sorted({name for batch in done.values() for name in batch["logged"]}):
            found = [one for one in done.values() if name in one["logged"]]
            weight = sum(one["weight"] for one in found)
            added = sum(one["weight"] * one["logged"][name] for one in found if one["weight"])
            self.means[name] = added / weight if weight else math.nan
            self.totals[name] = sum(one["logged"][name] for one in found)


def owed(done: Mapping[int, dict[str, Any]]) -> list[PendingRead]:
    """Logged numbers that are still on a device."""
    places = [(one["logged"], name) for one in done.values() for name in one["logged"]]
    open_ones = [(logged, name) for logged, name in places if isinstance(logged[name], torch.Tensor)]

    def take(values: torch.Tensor) -> None:
        for (logged, name), value in zip(open_ones, values.tolist(), strict=True):
            logged[name] = value

    return [(torch.stack([logged[name].reshape(()).double() for logged, name in open_ones]), take)] if open_ones else []


def together(rows: list[dict[str, Any]]) -> dict[int, dict[str, Any]]:
    """Merge what all workers report about their batches, in order of batch."""
    return dict(sorted((int(number), batch) for one in rows for number, batch in one["done"].items()))


class Alone(TorchDispatchMode):
    """Refuses operations that wait for other processes, as each batch is computed by one worker only."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func.namespace in ("c10d", "_c10d_functional"):
            why = (
                "communicates with other workers in the loop over the step's batches, where each has a different "
                "number of them. Move it after that loop; use step.log for sums and means of numbers"
            )
            raise ConfigError("torch.distributed", func.__name__.partition(".")[0], why)
        return func(*args, **(kwargs or {}))


def connected() -> bool:
    return torch.distributed.is_available() and torch.distributed.is_initialized()


class Evaluation(Shared):
    """Computes every batch of a loader once, on some worker.

    `for batch in evaluation` gives this worker's batches, and takes over those of lost workers. After that loop
    `evaluation[name]` and `evaluation.total(name)` are the same on every worker.

    Args:
        get: returns a batch by its number.
        first: returns the first batch, for a process that gets no others.
        end: called after the loop.
    """

    def __init__(
        self,
        loop: "Loop",
        size: int,
        get: Callable[[int], Any],
        first: Callable[[], Any],
        end: Callable[[], None] = lambda: None,
    ) -> None:
        super().__init__(loop)
        self._size = size
        self._get = get
        self._first = first
        self._end = end
        self._number = loop.evaluations

    def __len__(self) -> int:
        return self._size

    @property
    def batch_number(self) -> int:
        """In the loop over the batches: the number of the current one, from 0."""
        return self._loop.shares.current

    def __iter__(self) -> Iterator[Any]:
        loop = self._loop
        if loop.replay.follows:
            yield from self._replayed()
        elif not loop.behind:
            loop.replay.pause()
            yield from self._shared_out()
            loop.replay.tell(Kind.EVALUATION, self._results)
            loop.replay.resume()

    def _replayed(self) -> Iterator[Any]:
        """The first batch, so that the script's variables exist; then the results of the others."""
        loop = self._loop
        replay = self._loop.replay
        if replay.expect(Kind.EVALUATION):
            batch = self._first()
            replay.shortcuts.begin()
            with restoring(loop.generators.keys):
                yield batch
            self._learn(replay.take(Kind.EVALUATION))
        loop.draw_for(loop.member.step, EVALUATION, self._number, BEHIND)
        replay.resume()

    def _shared_out(self) -> Iterator[Any]:
        loop = self._loop
        crew = self._loop.crew
        if loop.computing:
            why = "must come after the loop over the step's batches, where all workers have the same weights"
            raise ConfigError("job.share", f"step {loop.member.step + 1}", why)
        place = f"shares out {self._size} batches of an evaluation"
        try:
            with suppress(PeerLost):  # then the step is given up
                loop.alike.level("calls job.share")
            loop.shares.begin(self._size)
            loop.buffers.begin()
            while not loop.gives_up:
                try:
                    yield from self._compute()
                    loop.member.reach(StepPart.SNAPSHOT)
                    finish_reads(owed(loop.shares.done), loop.member.mesh.read)
                    done = {str(number): result for number, result in loop.shares.done.items()}
                    rows = crew.gather(place, {"done": done, "collects": bool(self._mine)})
                    collected = self._exchange() if any(one["collects"] for one in rows) else []
                    if crew.agree():
                        break
                except PeerLost:
                    if not loop.give_up():
                        crew.enter()
            else:
                return
            self._average(together(rows))
            self.collected = collected
        finally:
            self._end()
            loop.shares.end()
            loop.draw_for(loop.member.step, EVALUATION, self._number, BEHIND)
        loop.evaluated()

    def _compute(self) -> Iterator[Any]:
        loop = self._loop
        for _ in loop.shares.turns():
            number = loop.shares.current
            loop.member.mesh.poll()
            loop.member.keep_pace()
            batch = self._get(number)
            self._begin_batch()
            place = loop.member.step, EVALUATION, self._number, number
            loop.draw_for(*place)
            with loop.generators.seeded(loop.seed, *place):
                yield batch
            loop.check_members()
            loop.buffers.fold(-1)  # undoes changes to the statistics of a model that is in train() mode
            if loop.shares.counts:
                loop.shares.done[number] = self._end_batch()


def share(loop: "Loop", loader: Any) -> Evaluation:
    if loop.index < 0 or loop.member.done:
        why = "use it between two steps, or after the loop but within `with ew.join() as job:`"
        raise ConfigError("job.share", "no other workers here", why)
    loop.settle()
    loop.evaluations += 1

    def ahead(place: Place) -> Iterator[Place]:
        return ((0, number) for number in loop.shares.missing() if number > place[1])

    found = Batches(loader, key_of(loop.seed, loop.member.step, EVALUATION, loop.evaluations), ahead)
    if (size := found.whole_size()) is None:
        why = "is iterable or endless, and has no known length, so it can't be shared out; loop over it on every worker"
        raise ConfigError("job.share", type(found).__name__, why)
    return Evaluation(loop, size, lambda number: found.get((0, number)), lambda: found.get_alone((0, 0)), found.close)


def share_list(loop: "Loop", batches: Sequence[Any]) -> Evaluation:
    loop.settle()
    return Evaluation(loop, len(batches), batches.__getitem__, lambda: batches[0])


def batches_of(loop: "Loop", step: "Step") -> Iterator[Any]:
    """This worker's batches; if it has none, the first one, without effect, so that the script meets its optimizer."""
    is_idle = True
    for batch in step:
        is_idle = False
        yield batch
    if not is_idle or loop.replay.is_on:
        return
    gradients = [(parameter, parameter.grad) for parameter in loop.kept.parameters()]
    for parameter, _ in gradients:
        parameter.grad = None
    loop.buffers.begin()
    batch = copy.deepcopy(loop.batches.get((step.epoch, step.batches[0])))
    with restoring(loop.generators.keys):
        yield batch
    for parameter, gradient in gradients:
        parameter.grad = gradient
    loop.buffers.fold(-1)
    loop.draw_for(step.number, step.passes, BEHIND)
