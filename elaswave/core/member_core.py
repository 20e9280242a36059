"""What the parts of a `Member` know of it: its connections, its settings, its view and its step."""

from functools import cached_property

import torch

from elaswave.base import device
from elaswave.base.topology import View
from elaswave.communicator.dynamic import Communicator
from elaswave.communicator.group import Group
from elaswave.config import Config
from elaswave.core.client import Client
from elaswave.core.engine import Engine
from elaswave.core.interim import InterimMembership
from elaswave.core.liveness import Liveness
from elaswave.core.views import WorkerViews
from elaswave.launch.worker.gpu_claim import gpu_claim
from elaswave.run.events import Recorder
from elaswave.run.run_folder import current_run_folder

WORLD = "world"  # name of the group of all members


def device_of(config: Config, local_rank: int) -> torch.device:
    """Return the device of the worker with this local rank."""
    wanted = config.training.device
    return device.CPU if wanted == device.CPU.type else device.choose(wanted, gpu_claim.index_for(local_rank))


class MemberCore:
    """A worker's place in its job. The parts that a `Member` owns take this class, and so need not know their owner.

    Attributes:
        training_index: how many trainings the script has run before this one.
        has_committed_step: some member has committed a step in this job.
        has_finished: this worker has trained to the end.
        agreed_epoch: the number up to which every member has received all views.
    """

    def __init__(
        self,
        config: Config,
        client: Client,
        communicator: Communicator,
        recorder: Recorder,
        membership: InterimMembership | None,
    ) -> None:
        """Begin a training at step 0, without an engine; see `Member` for the arguments."""
        self.config = config
        self.client = client
        self.communicator = communicator
        self.recorder = recorder
        self.run_folder = current_run_folder()
        self.liveness = Liveness(config.elasticity, client)
        self.engine = Engine()
        self.training_index = 0 if membership is None else membership.training_index
        self.views = WorkerViews() if membership is None else membership.views
        self.data_identity = ""
        self._step = 0
        self.has_committed_step = False
        self.has_finished = False
        self.agreed_epoch = 0

    @property
    def step(self) -> int:
        """The last committed step; 0 before the first."""
        return self._step

    def set_step(self, step: int) -> None:
        """Set the last committed step, after a commit or after the engine has restored the state of a step.

        A script's own loop does so through `Loop.move_to`.
        """
        self._step = step

    def set_begun(self, has_begun: bool) -> None:
        """Set whether some member has committed a step, as the run folder or the other members tell."""
        self.has_committed_step = has_begun

    def set_config(self, config: Config) -> None:
        """Replace the config by one with what has become known since this worker has connected."""
        self.config = config

    def set_data_identity(self, identity: str) -> None:
        """Set the text that tells this training's data from other data. Call it before `identity` is read."""
        self.data_identity = identity

    def set_engine(self, engine: Engine) -> None:
        self.engine = engine

    def agree_on_epoch(self, epoch: int) -> None:
        """Record that every member has received all views up to this one, which they may enter between two steps."""
        self.agreed_epoch = epoch

    @cached_property
    def device_kind(self) -> str:
        """The kind of this worker's device.

        A warm spare waits in here until it has a rank, unless it uses the CPU; raises Dismissed if it is not needed.
        """
        chosen = device.choose(self.config.training.device, 0)
        return device.kind(
            chosen if chosen == device.CPU else device_of(self.config, self.client.wait_for_local_rank()[0])
        )

    @cached_property
    def identity(self) -> dict[str, str]:
        """The settings that must be equal on all members, by name. The data must be known before this is read."""
        return self.engine.identity()

    @property
    def view(self) -> View | None:
        """The view this worker is in or entering; None before it has a rank."""
        return self.views.current

    @property
    def entered_view(self) -> View:
        """The same as `view`, for a worker that is known to have a rank."""
        assert self.views.current is not None, "the first recovery enters a view"
        return self.views.current

    @property
    def newer_views(self) -> list[View]:
        """Received views that are newer than `view`, oldest first."""
        return self.views.newer

    @property
    def index(self) -> int:
        """This worker's index among the members of its view."""
        worker_ids = self.view.worker_ids() if self.view else ()
        return worker_ids.index(self.client.worker_id)

    @property
    def rank(self) -> int:
        return self.client.rank

    def newest_epoch(self) -> int:
        """Return the number of the newest membership view that this worker has received."""
        return self.views.newest_epoch

    @property
    def entered_epoch(self) -> int:
        """The number of the last membership view that this worker has begun to enter; 0 before the first."""
        return self.views.entered_epoch

    def world(self) -> Group:
        return self.communicator.group(WORLD)
