"""The tree along which the members of a group agree, so that none talks to more than a few others (pure).

Every subtree has consecutive ranks, of which its root has the first. So whatever is merged on the way up stays in order
of rank. A group of up to `CHILDREN_MAX` + 1 members is a star around its first one.

Up to 16 workers all have links to each other. In a larger job, a link stays until one of its workers ends, and
gradients and weights travel through a process group. Most other messages follow the tree, in which each worker has up
to eight children. Along it the workers agree, join, wait for the main worker, and send it the shards of a model that it
saves. Barriers and collectives after a training use it too, also when workers have failed. Large tensors that a script
gathers travel in a ring. A worker gets further links in these cases:

- After a failure, it fetches its new shards or layers from all that hold a part of them.
- It asks the main worker directly if its neighbour in the tree has not asked within 20 s.
- A sharded script's own `reduce_scatter` connects every two workers. So does its `all_reduce` of more than 32 KiB, if
  the tensors of all workers together exceed 16 MiB.
- A job without NCCL or gloo, as on CPUs by default, sums its gradients over links between every two workers.
"""

from collections.abc import Mapping
from functools import lru_cache
from itertools import pairwise
from typing import NamedTuple

CHILDREN_MAX = 8
FULL_MESH_MAX = 16  # so many members all have links to each other


def is_large(num_members: int) -> bool:
    """Return whether a group has too many members for a link between every two, so that it prefers the tree."""
    return num_members > FULL_MESH_MAX


class TreePosition(NamedTuple):
    parent: int | None
    subtrees: tuple[range, ...]  # of the children

    @property
    def children(self) -> list[int]:
        return [subtree.start for subtree in self.subtrees]

    @property
    def neighbours(self) -> list[int]:
        return self.children if self.parent is None else [self.parent, *self.children]

    def towards(self, other_rank: int) -> int | None:
        """Return the neighbour on the way to another member."""
        return next((subtree.start for subtree in self.subtrees if other_rank in subtree), self.parent)


@lru_cache(maxsize=32)
def position_of(rank: int, size: int) -> TreePosition:
    """Return a member's parent and its children's subtrees, in the tree of a group of `size` members."""
    parent = None
    ranks = range(size)
    while ranks.start != rank:
        parent = ranks.start
        ranks = next(subtree for subtree in _subtrees(ranks) if rank in subtree)
    return TreePosition(parent, _subtrees(ranks))


class Branches(NamedTuple):
    """The tree as one worker sees it, by worker ids."""

    parent: str | None
    reached_through: Mapping[str, frozenset[str]]  # by neighbour: itself, and the workers that are reached through it

    @property
    def neighbours(self) -> list[str]:
        return [*self.reached_through]

    @property
    def children(self) -> list[str]:
        return [neighbour for neighbour in self.reached_through if neighbour != self.parent]

    def towards(self, worker_id: str) -> str | None:
        """Return the neighbour through which a worker is reached; None for this worker, or one outside the tree."""
        return next((neighbour for neighbour, workers in self.reached_through.items() if worker_id in workers), None)


@lru_cache(maxsize=4)
def branches_of(own_id: str, worker_ids: tuple[str, ...], gone: frozenset[str] = frozenset()) -> Branches:
    """Return one worker's view of the tree, without the workers that are `gone`.

    The children of a worker that is gone pass to its parent, so all other links stay in use.
    """
    children = {worker_id: list[str]() for worker_id in worker_ids if worker_id not in gone}
    root = next(iter(children))

    def attach(ranks: range, parent: str) -> None:
        worker_id = worker_ids[ranks.start]
        if worker_id not in gone and worker_id != root:
            children[parent].append(worker_id)
        for subtree in _subtrees(ranks):
            attach(subtree, parent if worker_id in gone else worker_id)

    def subtree_of(worker_id: str) -> frozenset[str]:
        return frozenset([worker_id]).union(*map(subtree_of, children[worker_id]))

    attach(range(len(worker_ids)), root)
    parent = next((worker_id for worker_id in children if own_id in children[worker_id]), None)
    reached_through = {child: subtree_of(child) for child in children[own_id]}
    if parent is not None:
        reached_through[parent] = frozenset(children) - subtree_of(own_id)
    return Branches(parent, reached_through)


def _subtrees(ranks: range) -> tuple[range, ...]:
    """Split the ranks below a subtree's root, its first rank, into up to `CHILDREN_MAX` nearly equal ranges."""
    below = ranks[1:]
    bounds = [len(below) * number // CHILDREN_MAX for number in range(CHILDREN_MAX + 1)]
    return tuple(below[start:stop] for start, stop in pairwise(bounds) if start < stop)
