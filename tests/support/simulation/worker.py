"""A simulated worker: a process that computes, waits, and is interrupted like a real one.

Its code is the production's, and runs in a greenlet: whatever waits in it lets virtual time pass.
"""

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING

from greenlet import getcurrent, greenlet
from support.simulation.agent import SimAgent
from support.simulation.communicator import SimCommunicator
from support.simulation.engine import Process
from support.simulation.payload import live, member_of
from support.simulation.requests import Request, Sleep, Wait, WaitControl

from elaswave.communicator.inbox import LEFT_BEHIND_S
from elaswave.control.detector import Evidence
from elaswave.control.protocol.messages import Bye, Message, Pulse
from elaswave.core.views import WorkerViews
from elaswave.errors import DeadlineExceeded, ElasWaveError, PeerLost
from elaswave.launch.worker.status import this_worker

if TYPE_CHECKING:
    from support.simulation.node import SimNode
    from support.simulation.world import World

EXIT_S = 0.004
COLLECTIVE_TIMEOUT_S = 30.0


class SimWorker(Process):
    """One process of the training job.

    Args:
        local_rank: its place on the node; None for a spare.

    Attributes:
        member: what the production code knows of it.
        error: why it ended, None while it lives, or when it ended well or was killed.
    """

    def __init__(self, world: World, node: SimNode, local_rank: int | None) -> None:
        super().__init__(world.engine)
        self.world, self.node, self.local_rank, self.spare = world, node, local_rank, local_rank is None
        self.worker_id, self.pid = world.new_id(), world.new_pid()
        self.agent, self.communicator = SimAgent(self), SimCommunicator(self)
        self.member = member_of(self)
        self.error: ElasWaveError | None = None
        self.control_in: deque[Message] = deque()
        self.mesh_in: deque[Callable[[], None]] = deque()
        self._life = greenlet(lambda: live(self))
        self._request: Request | None = None
        self._since, self._serial = 0.0, 0

    def now(self) -> float:
        """What this process's clock shows: that of its host."""
        return self.node.now()

    # -- life --------------------------------------------------------------------------------------------------

    def begin(self) -> None:
        """The process has connected to its node."""
        self._beat()
        self._go(None)

    def say(self, message: Message) -> None:
        """To the node, over a local socket."""
        self.engine.after(0.00005, self.node.deliver, self.node.worker_said, self.worker_id, message)

    def wait(self, request: Request) -> None:
        """Called by the code that runs in this process: let time pass.

        Raises:
            ElasWaveError: what ends the wait.
        """
        parent = getcurrent().parent
        assert parent is not None
        parent.switch(request)

    @property
    def step(self) -> int:
        """The last committed one."""
        return self.member.step

    @property
    def course(self) -> WorkerViews:
        """Its way through the views."""
        return self.member.views

    @property
    def finished(self) -> bool:
        """It has seen the last step to its end."""
        return self.member.has_finished

    def _beat(self) -> None:
        if not self.dead:
            self.say(Pulse(step=self.step))
            self.later(self.world.timeouts.heartbeat_s / self.node.drift, self._beat)

    # -- what arrives ------------------------------------------------------------------------------------------

    def control(self, message: Message) -> None:
        """The node says something; it is read when the process looks."""
        self.control_in.append(message)
        if isinstance(self._request, Wait | WaitControl):
            self._look()

    def link_event(self, event: Callable[[], None]) -> None:
        """Something happens at a link; it is noticed when the process looks."""
        self.mesh_in.append(event)
        if isinstance(self._request, Wait):
            self._look()

    def read_control(self) -> None:
        """As `Agent.on_readable`."""
        core = self.agent.core
        while self.control_in:
            core.handle(self.control_in.popleft())
        if core.stop_error is not None:
            raise core.stop_error

    def look_up(self) -> None:
        """As `Communicator.poll`: between two operations."""
        self._progress()
        patience = self.communicator.patience
        if patience.interrupted_by_epoch > patience.epoch:
            raise PeerLost(patience.interrupted_by_epoch)

    def _progress(self) -> None:
        while self.mesh_in:
            self.mesh_in.popleft()()
        self.read_control()

    # -- the driver --------------------------------------------------------------------------------------------

    def _go(self, error: ElasWaveError | None) -> None:
        """Continue the process until it asks for something that is not there yet."""
        try:
            while True:
                request = self._life.throw(error) if error is not None else self._life.switch()
                error = None
                if self._life.dead:
                    self._exit(None)
                    return
                self._request, self._since = request, self.now()
                self._serial += 1
                if isinstance(request, Sleep):
                    self.later(request.duration_s, self._slept, self._serial)
                    return
                if request.done():
                    self._request = None
                    continue
                self.later(LEFT_BEHIND_S / 2, self._look_again, self._serial)
                try:
                    if not self._ready():
                        return
                except ElasWaveError as raised:
                    error, self._request = raised, None
        except SystemExit:
            self._exit(None)
        except ElasWaveError as raised:
            self._exit(raised)

    def _slept(self, serial: int) -> None:
        if serial == self._serial:
            self._request = None
            self._go(None)

    def _look_again(self, serial: int) -> None:
        if serial == self._serial and self._request is not None:
            self.later(LEFT_BEHIND_S / 2, self._look_again, serial)
            self._look()

    def _look(self) -> None:
        try:
            if not self._ready():
                return
        except ElasWaveError as raised:
            self._request = None
            self._go(raised)
            return
        self._go(None)

    def _ready(self) -> bool:
        """Whether what is waited for is there; raises what ends the wait otherwise."""
        request = self._request
        assert isinstance(request, Wait | WaitControl)
        if isinstance(request, Wait):
            self._progress()
        else:
            self.read_control()
        if request.done():
            self._request = None
            return True
        now = self.now()
        if isinstance(request, Wait):
            newer = self.communicator.patience.epoch_to_await(now, self.communicator.newest_peer_epoch, request.needs)
            if newer is not None:
                raise PeerLost(newer)
        limit_s = COLLECTIVE_TIMEOUT_S if isinstance(request, Wait) else request.timeout_s
        if limit_s is not None and now - self._since >= limit_s:
            raise DeadlineExceeded(f"waited {limit_s} s for {request.what}")
        return False

    def _exit(self, error: ElasWaveError | None) -> None:
        """As the end of `with job`: hang up, say goodbye, end."""
        self.error, this_worker.has_finished = error, False  # all workers are in this process
        self.world.checker.left(self, error)
        self.communicator.close()
        self.say(Bye())
        self.die(EXIT_S, Evidence.EXIT)

    def die(self, notice_s: float, evidence: Evidence) -> None:
        """The process ends; its node gets to know in a while."""
        if self.dead:
            return
        self.dead = True
        self._request = None
        self.engine.after(notice_s, self.world.network.died, self)
        if evidence is not Evidence.EXIT:
            self.engine.after(notice_s, self.node.deliver, self.node.worker_sign, self.worker_id, evidence)
        self.engine.after(notice_s + EXIT_S, self.node.deliver, self.node.worker_sign, self.worker_id, Evidence.EXIT)
