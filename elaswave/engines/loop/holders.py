"""Keep the state of a ready-made optimizer on a few workers per parameter, not on all.

Every parameter has `copies + 1` holders. All of them step it, each with its own copy of the state, and the first one's
weights go to the other workers. So no state is sent unless workers change, and nothing has to be rolled back when a
holder is lost. The script uses its own optimizer: parameters that others step have no gradient while it steps.
"""

from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from elaswave.base.device import CPU
from elaswave.errors import Unrecoverable
from elaswave.state import states

if TYPE_CHECKING:
    from elaswave.script.loop.membership.workers import ActiveWorkers

Table = list[tuple[str, ...]]  # per parameter, the worker ids of its holders


def assign(costs: Sequence[int], worker_ids: Sequence[str], num_holders: int, domains: Sequence[str] = ()) -> Table:
    """Choose the holders of each parameter: the most expensive parameter first, each to the least loaded workers.

    If possible, the holders of a parameter are in more than one failure domain; by default each worker has its own.
    """
    domain_of = dict(zip(worker_ids, domains or worker_ids, strict=True))
    load: dict[str, int] = dict.fromkeys(worker_ids, 0)
    table: Table = [() for _ in costs]
    for index in sorted(range(len(costs)), key=lambda i: (-costs[i], i)):
        by_load = sorted(worker_ids, key=lambda worker: (load[worker], worker))
        chosen = by_load[:num_holders]
        others = by_load[num_holders:]
        if len(chosen) > 1 and len({domain_of[worker] for worker in chosen}) == 1:
            elsewhere = [worker for worker in others if domain_of[worker] != domain_of[chosen[0]]]
            # swap the last holder for one in another domain, if there is any
            chosen[-1:] = elsewhere[:1] or chosen[-1:]
        table[index] = tuple(chosen)
        for worker in table[index]:
            load[worker] += costs[index]
    return table


def _to_device_of(parameter: nn.Parameter, state: Mapping[str, Any]) -> dict[str, Any]:
    """Move a received state to the device of its parameter; scalars stay on the host, as in torch."""
    return {
        name: value.to(parameter.device) if isinstance(value, torch.Tensor) and value.dim() else value
        for name, value in state.items()
    }


class OptimizerStateHolders:
    """Keeps the optimizer state of each parameter on `copies` + 1 workers, which are called its holders."""

    def __init__(self, workers: ActiveWorkers, optimizer: torch.optim.Optimizer, copies: int) -> None:
        """Add step hooks, so that only `copies` + 1 workers hold and update each parameter's optimizer state."""
        self._workers = workers
        self._optimizer = optimizer
        self._num_holders = copies + 1
        self._table: Table = []
        self._table_parameters: list[nn.Parameter] = []  # the parameter of each row
        self._table_workers: tuple[str, ...] = ()  # the workers that the table was made for
        self._hidden_gradients: list[tuple[nn.Parameter, torch.Tensor]] = []  # of parameters that others step
        optimizer.register_step_pre_hook(self._before_step)
        optimizer.register_step_post_hook(self._after_step)

    @property
    def _parameters(self) -> list[nn.Parameter]:
        return [parameter for group in self._optimizer.param_groups for parameter in group["params"]]

    def _assign(self, parameters: Sequence[nn.Parameter], worker_ids: Sequence[str]) -> Table:
        """Choose the holders of these parameters among `worker_ids`, balancing the estimated cost of a step."""
        # A matrix costs more than its size, as some optimizers multiply it with itself.
        costs = [parameter.numel() * (min(parameter.shape) if parameter.dim() == 2 else 1) for parameter in parameters]
        return assign(costs, worker_ids, self._num_holders, self._workers.domains_of(worker_ids))

    def _holders_by_parameter(self) -> list[tuple[str, ...] | None]:
        """Return the holders of each parameter.

        A parameter that was never stepped has None, as its state is the same on every worker.
        """
        holders_by_id = dict(zip(map(id, self._table_parameters), self._table, strict=True))
        return [holders_by_id.get(id(parameter)) for parameter in self._parameters]

    def state_dict(self) -> dict[str, Any]:
        """Return which workers hold each parameter's state, for a new worker; the state itself is not included."""
        return {"table": [list(holders) for holders in self._table], "crew": list(self._table_workers)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._table = [tuple(holders) for holders in state["table"]]
        self._table_workers = tuple(state["crew"])
        self._table_parameters = self._parameters[: len(self._table)]

    def reassign(self, worker_ids: tuple[str, ...], staying: tuple[str, ...]) -> Callable[[], None] | None:
        """Move optimizer state from failed or leaving workers to the `staying` ones, outside of an optimizer step.

        Returns a function that switches to the new holders, which each worker calls once all have moved their states;
        None if there is nothing to do. State that is lost already ends the job only when it is needed.
        """
        if not self._table or staying == self._table_workers:
            return None
        holder_ranks = self._holder_ranks(worker_ids)
        if not all(holder_ranks):
            return None
        table = self._assign(self._parameters, staying)
        self._move_states(worker_ids, holder_ranks, table)
        return partial(self._adopt_table, table, staying)

    def _adopt_table(self, table: Table, worker_ids: tuple[str, ...]) -> None:
        """Use a new assignment, and free the state of parameters that others hold."""
        self._table = table
        self._table_workers = worker_ids
        self._table_parameters = self._parameters
        for parameter, holders in zip(self._table_parameters, table, strict=True):
            if self._workers.own_id not in holders:
                self._optimizer.state.pop(parameter, None)

    def _before_step(self, *_: object) -> None:
        """Hide the gradients of parameters that this worker doesn't hold, so that the optimizer skips them."""
        workers = self._workers
        if workers.has_state and None in self._holders_by_parameter():
            self._table, self._table_workers = workers.run_together(self._extended_table)
            self._table_parameters = self._parameters
        self._hidden_gradients = []
        for parameter, holders in zip(self._table_parameters, self._table, strict=True):
            if workers.own_id not in holders and parameter.grad is not None:
                self._hidden_gradients.append((parameter, parameter.grad))
                parameter.grad = None

    def _extended_table(self) -> tuple[Table, tuple[str, ...]]:
        """Return the workers that hold each parameter's optimizer state, after assigning the new parameters.

        Also returns the ids of the workers that this assignment was made for.
        """
        known_holders = self._holders_by_parameter()
        worker_ids = self._workers.ids
        new = [parameter for parameter, holders in zip(self._parameters, known_holders, strict=True) if holders is None]
        new_holders = iter(self._assign(new, worker_ids))
        return [holders or next(new_holders) for holders in known_holders], self._table_workers or worker_ids

    @torch.no_grad()
    def _after_step(self, *_: object) -> None:
        """Put the hidden gradients back, distribute the new weights, and reassign holders if workers have changed."""
        workers = self._workers
        for parameter, gradient in self._hidden_gradients:
            parameter.grad = gradient
        self._hidden_gradients = []
        if workers.has_state:
            self._adopt_table(*workers.run_together(self._exchange_after_step))

    def _exchange_after_step(self) -> tuple[Table, tuple[str, ...]]:
        """Give all workers the updated weights, and move optimizer state to new holders if workers have changed.

        Returns the holders of each parameter, and the workers that they were chosen from.
        """
        worker_ids = self._workers.ids
        table = self._table
        holder_ranks = self._checked_holder_ranks(worker_ids)
        self._distribute_weights(worker_ids, holder_ranks)
        if worker_ids != self._table_workers:
            table = self._assign(self._parameters, worker_ids)
            self._move_states(worker_ids, holder_ranks, table)
        return table, worker_ids

    def _holder_ranks(self, worker_ids: Sequence[str]) -> list[list[int]]:
        """Return, per parameter, the ranks of the workers that hold its state and have stepped it."""
        holders_by_parameter = [worker_ids if holders is None else holders for holders in self._holders_by_parameter()]
        return [
            [worker_ids.index(worker) for worker in holders if worker in worker_ids] for holders in holders_by_parameter
        ]

    def _checked_holder_ranks(self, worker_ids: Sequence[str]) -> list[list[int]]:
        """Return `_holder_ranks`, after checking that some remaining worker holds the state of every parameter.

        If state is lost, the job goes back to a checkpoint if it resumes by itself; otherwise this raises
        Unrecoverable.
        """
        ranks = self._holder_ranks(worker_ids)
        if not all(ranks):
            error = Unrecoverable(
                "all workers that held the optimizer's state of some parameter failed at once; resume from a "
                f"checkpoint, and keep more copies than {self._num_holders - 1}"
            )
            self._workers.restart.after_lost_state(error)
        return ranks

    def _distribute_weights(self, worker_ids: Sequence[str], holder_ranks: list[list[int]]) -> None:
        """Give all workers the weights of each parameter's first holder, in one all-gather per dtype."""
        if all(len(ranks) == len(worker_ids) for ranks in holder_ranks):
            return  # every worker has stepped every parameter
        parameters = self._parameters
        group = self._workers.group
        own_rank = self._workers.group.rank
        devices = {parameter.device for parameter in parameters}
        device = devices.pop() if len(devices) == 1 else CPU
        for dtype in dict.fromkeys(parameter.dtype for parameter in parameters):
            indices = [index for index, parameter in enumerate(parameters) if parameter.dtype == dtype]
            bounds = dict[int, tuple[int, int]]()
            num_elements = 0
            for index in indices:
                bounds[index] = num_elements, num_elements + parameters[index].numel()
                num_elements += parameters[index].numel()
            spans = [
                [bounds[index] for index in indices if holder_ranks[index][0] == rank]
                for rank in range(len(worker_ids))
            ]
            all_weights = torch.empty(num_elements, dtype=dtype, device=device)
            own_weights = [
                parameters[index].detach().to(device).reshape(-1)
                for index in indices
                if holder_ranks[index][0] == own_rank
            ]
            own_flat_weights = torch.cat(own_weights) if own_weights else all_weights[:0]
            args = own_flat_weights, all_weights, spans
            self._workers.collective_backend.carry(
                group, [group], device, lambda via, args=args: via(group).all_gather(*args)
            )
            for index, (start, stop) in bounds.items():
                if holder_ranks[index][0] != own_rank:
                    parameters[index].copy_(all_weights[start:stop].view_as(parameters[index]))

    def _move_states(self, worker_ids: Sequence[str], holder_ranks: list[list[int]], table: Table) -> None:
        """Send each parameter's state from its first holder to the holders in `table` that lack it."""
        own_rank = self._workers.group.rank
        for parameter, ranks, holders in zip(self._parameters, holder_ranks, table, strict=True):
            if all(worker_ids.index(worker) in ranks for worker in holders):
                continue
            own_state = dict(self._optimizer.state.get(parameter, {})) if ranks[0] == own_rank else None
            state = states.broadcast(self._workers.group, own_state, ranks[0])
            if worker_ids[own_rank] in holders and own_rank not in ranks:
                self._optimizer.state[parameter] = _to_device_of(parameter, state)

    @contextmanager
    def whole_state_on_first(self) -> Generator[None]:
        """Gather all parameters' optimizer state on the first worker, and free it after this context. Collective."""
        worker_ids = self._workers.ids
        borrows_states = self._workers.is_first
        holder_ranks = self._checked_holder_ranks(worker_ids)
        try:
            self._move_states(worker_ids, holder_ranks, [worker_ids[:1] for _ in holder_ranks])
            yield
        finally:
            for parameter, ranks in zip(self._parameters, holder_ranks, strict=True):
                if borrows_states and 0 not in ranks:
                    self._optimizer.state.pop(parameter, None)
