"""Keep the state of a ready-made optimizer on a few workers per parameter, not on all.

Every parameter has `copies + 1` holders. All of them step it, each with its own copy of the state, and the first one's
weights go to the other workers. So no state is sent unless members change, and nothing has to be rolled back when a
holder is lost. The script uses its own optimizer: parameters that others step have no gradient while it steps.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from elaswave.base.device import CPU
from elaswave.errors import Unrecoverable
from elaswave.state import states

if TYPE_CHECKING:
    from elaswave.script.loop.workers import ActiveWorkers

Table = list[tuple[str, ...]]  # per parameter, the worker ids of its holders


def assign(costs: Sequence[int], ids: Sequence[str], holders: int, domains: Sequence[str] = ()) -> Table:
    """Choose the holders of each parameter: the most expensive parameter first, each to the least loaded workers.

    If possible, the holders of a parameter are in more than one failure domain; by default each worker has its own.
    """
    domain_of = dict(zip(ids, domains or ids, strict=True))
    load: dict[str, int] = dict.fromkeys(ids, 0)
    table: Table = [() for _ in costs]
    for number in sorted(range(len(costs)), key=lambda index: (-costs[index], index)):
        free = sorted(ids, key=lambda worker: (load[worker], worker))
        chosen = free[:holders]
        others = free[holders:]
        if len(chosen) > 1 and len({domain_of[worker] for worker in chosen}) == 1:
            elsewhere = [worker for worker in others if domain_of[worker] != domain_of[chosen[0]]]
            chosen[-1:] = elsewhere[:1] or chosen[-1:]
        table[number] = tuple(chosen)
        for worker in table[number]:
            load[worker] += costs[number]
    return table


def _beside(parameter: nn.Parameter, state: Mapping[str, Any]) -> dict[str, Any]:
    """Move a received state to the device of its parameter; scalars stay on the host, as in torch."""
    return {
        name: value.to(parameter.device) if isinstance(value, torch.Tensor) and value.dim() else value
        for name, value in state.items()
    }


class Holders:
    """Which workers hold the state of which parameter of an optimizer; `copies`: besides that of its first holder."""

    def __init__(self, workers: "ActiveWorkers", optimizer: torch.optim.Optimizer, copies: int) -> None:
        self._workers = workers
        self._optimizer = optimizer
        self._holders = copies + 1
        self._table: Table = []
        self._listed: list[nn.Parameter] = []  # those of the table
        self._assigned: tuple[str, ...] = ()
        self._aside: list[tuple[nn.Parameter, torch.Tensor]] = []
        optimizer.register_step_pre_hook(self._before)
        optimizer.register_step_post_hook(self._after)

    @property
    def _parameters(self) -> list[nn.Parameter]:
        return [parameter for group in self._optimizer.param_groups for parameter in group["params"]]

    def _assign(self, parameters: Sequence[nn.Parameter], ids: Sequence[str]) -> Table:
        # some optimizers multiply matrices with themselves
        costs = [parameter.numel() * (min(parameter.shape) if parameter.dim() == 2 else 1) for parameter in parameters]
        return assign(costs, ids, self._holders, self._workers.domains_of(ids))

    def _rows(self) -> list[tuple[str, ...] | None]:
        """Holders of each parameter; None if it was never stepped, so that its state is the same on every worker."""
        known = dict(zip(map(id, self._listed), self._table, strict=True))
        return [known.get(id(parameter)) for parameter in self._parameters]

    def state_dict(self) -> dict[str, Any]:
        return {"table": [list(holders) for holders in self._table], "crew": list(self._assigned)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._table = [tuple(holders) for holders in state["table"]]
        self._assigned = tuple(state["crew"])
        self._listed = self._parameters[: len(self._table)]

    def replace(self, ids: tuple[str, ...], staying: tuple[str, ...]) -> Callable[[], None] | None:
        """Replace holders that were lost or are about to leave, whether or not the optimizer steps.

        Returns what each member calls once all have finished, if there is anything to do. State that is lost already
        ends the job only where it is needed.
        """
        if not self._table or staying == self._assigned:
            return None
        have = self._ranks(ids)
        if not all(have):
            return None
        table = self._assign(self._parameters, staying)
        self._move(ids, have, table)
        return partial(self._adopt, table, staying)

    def _adopt(self, table: Table, ids: tuple[str, ...]) -> None:
        """Use a new assignment, and free the state of parameters that others hold."""
        self._table = table
        self._assigned = ids
        self._listed = self._parameters
        for parameter, holders in zip(self._listed, table, strict=True):
            if self._workers.own_id not in holders:
                self._optimizer.state.pop(parameter, None)

    def _before(self, *_: object) -> None:
        workers = self._workers
        if workers.has_state and None in self._rows():
            self._table, self._assigned = workers.together(self._extend)
            self._listed = self._parameters
        self._aside = []
        for parameter, holders in zip(self._listed, self._table, strict=True):
            if workers.own_id not in holders and parameter.grad is not None:
                self._aside.append((parameter, parameter.grad))
                parameter.grad = None

    def _extend(self) -> tuple[Table, tuple[str, ...]]:
        """The assignment with parameters that are new in the optimizer, and the members it is for."""
        rows = self._rows()
        ids = self._workers.ids
        new = [parameter for parameter, row in zip(self._parameters, rows, strict=True) if row is None]
        added = iter(self._assign(new, ids))
        return [row or next(added) for row in rows], self._assigned or ids

    @torch.no_grad()
    def _after(self, *_: object) -> None:
        workers = self._workers
        for parameter, gradient in self._aside:
            parameter.grad = gradient
        self._aside = []
        if workers.has_state:
            self._adopt(*workers.together(self._exchange))

    def _exchange(self) -> tuple[Table, tuple[str, ...]]:
        """Distribute the new weights; returns the new assignment, and the members it is for."""
        ids = self._workers.ids
        table = self._table
        have = self._who_has(ids)
        self._spread(ids, have)
        if ids != self._assigned:
            table = self._assign(self._parameters, ids)
            self._move(ids, have, table)
        return table, ids

    def _ranks(self, ids: Sequence[str]) -> list[list[int]]:
        """Per parameter, the ranks of the members that hold its state, and have stepped it."""
        rows = [ids if row is None else row for row in self._rows()]
        return [[ids.index(worker) for worker in row if worker in ids] for row in rows]

    def _who_has(self, ids: Sequence[str]) -> list[list[int]]:
        """As `_ranks`; raises Unrecoverable if no remaining member holds the state of some parameter."""
        ranks = self._ranks(ids)
        if not all(ranks):
            raise Unrecoverable(
                "all workers that held the optimizer's state of some parameter were lost at once; resume from a "
                f"checkpoint, and keep more copies than {self._holders - 1}"
            )
        return ranks

    def _spread(self, ids: Sequence[str], have: list[list[int]]) -> None:
        if all(len(ranks) == len(ids) for ranks in have):
            return  # every member has stepped every parameter
        parameters = self._parameters
        group = self._workers.group
        me = self._workers.group.rank
        places = {parameter.device for parameter in parameters}
        device = places.pop() if len(places) == 1 else CPU
        for kind in dict.fromkeys(parameter.dtype for parameter in parameters):
            of_kind = [number for number, parameter in enumerate(parameters) if parameter.dtype == kind]
            bounds = dict[int, tuple[int, int]]()
            at = 0
            for number in of_kind:
                bounds[number] = at, at + parameters[number].numel()
                at += parameters[number].numel()
            spans = [[bounds[number] for number in of_kind if have[number][0] == rank] for rank in range(len(ids))]
            everything = torch.empty(at, dtype=kind, device=device)
            own_weights = [
                parameters[number].detach().to(device).reshape(-1) for number in of_kind if have[number][0] == me
            ]
            own_part = torch.cat(own_weights) if own_weights else everything[:0]
            args = own_part, everything, spans
            self._workers.carrier.carry_on(group, device, lambda via, args=args: via(group).all_gather(*args))
            for number, (start, stop) in bounds.items():
                if have[number][0] != me:
                    parameters[number].copy_(everything[start:stop].view_as(parameters[number]))

    def _move(self, ids: Sequence[str], have: list[list[int]], table: Table) -> None:
        me = self._workers.group.rank
        for parameter, ranks, holders in zip(self._parameters, have, table, strict=True):
            if all(ids.index(worker) in ranks for worker in holders):
                continue
            own_state = dict(self._optimizer.state.get(parameter, {})) if ranks[0] == me else None
            state = states.broadcast(self._workers.group, own_state, ranks[0])
            if ids[me] in holders and me not in ranks:
                self._optimizer.state[parameter] = _beside(parameter, state)

    @contextmanager
    def whole(self) -> Iterator[None]:
        """In this context the first member has the state of all parameters; every member with the state enters it."""
        ids = self._workers.ids
        borrows = self._workers.is_first
        have = self._who_has(ids)
        try:
            self._move(ids, have, [ids[:1] for _ in have])
            yield
        finally:
            for parameter, ranks in zip(self._parameters, have, strict=True):
                if borrows and 0 not in ranks:
                    self._optimizer.state.pop(parameter, None)
