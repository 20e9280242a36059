"""Everything that reads what others have written, each as a function of bytes, with samples to begin from.

Whatever the bytes, such a function returns, or raises one of its errors; and nothing that a stranger sends is let in.
"""

import json
import select
import socket
import tempfile
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from support.events import as_json
from support.messages import MESSAGES

from elaswave.communicator.inbox import Inbox
from elaswave.communicator.link import FrameKind, Link, pack
from elaswave.communicator.reports import read_row
from elaswave.config import load
from elaswave.control.protocol import wire
from elaswave.control.protocol.handshake import Handshake
from elaswave.control.protocol.wire import Channel
from elaswave.engines.deepspeed import settings as deepspeed
from elaswave.engines.deepspeed.settings import batch_of, overrides_for
from elaswave.errors import ConfigError, ElasWaveError, LaunchError, ProtocolError
from elaswave.faults import checker, scenario
from elaswave.launch.launch_settings import ELASTICITY_VARIABLE, elasticity_of, seeds_of
from elaswave.reports.live_server import RunPages
from elaswave.reports.page import page
from elaswave.reports.runs import read_history
from elaswave.reports.summary import build_report
from elaswave.run.run_folder import CONFIG_FILE, EVENTS_FOLDER, known_before_start, of_torchrun
from elaswave.state.checkpoint import folders
from elaswave.state.checkpoint.manifests import MANIFEST_FILE, Manifest, check_manifest, read_manifest

SECRET, PEER = b"s" * 32, "a" * 12
CONFIGS = Path(__file__).parents[2] / "configs"


@dataclass(frozen=True, slots=True)
class Parser:
    """One reader.

    Attributes:
        feed: takes the bytes.
        errors: what it may raise.
        samples: bytes that it understands, or nearly.
    """

    feed: Callable[[bytes], object]
    errors: tuple[type[ElasWaveError], ...]
    samples: tuple[bytes, ...]


# -- sockets ---------------------------------------------------------------------------------------------------


def control_stranger(data: bytes) -> None:
    """A connection to a node, from its first byte on."""
    channel = Channel(SECRET, initiator=False, context=b"node")
    assert channel.receive(data) == []
    assert not channel.ready


def control_intruder(data: bytes) -> None:
    """Bytes that somebody puts into a connection whose ends have proved themselves."""
    one, other = (Channel(SECRET, initiator=first, context=b"node") for first in (True, False))
    for _ in range(2):
        for source, target in ((one, other), (other, one)):
            said = bytes(source.outgoing)
            source.outgoing.clear()
            target.receive(said)
    assert other.ready
    assert other.receive(data) == []


class _Socket:
    """Has some bytes to read, and then none for now."""

    def __init__(self, data: bytes) -> None:
        self._data = memoryview(data)

    def recv(self, size: int) -> bytes:
        if not self._data:
            raise BlockingIOError
        part, self._data = bytes(self._data[:size]), self._data[size:]
        return part

    def recv_into(self, target: memoryview, size: int) -> int:
        part = self.recv(size)
        target[: len(part)] = part
        return len(part)

    def recvmsg(self, size: int, _: int) -> tuple[bytes, list[object], int, None]:
        return self.recv(size), [], 0, None

    def send(self, data: bytes) -> int:
        return len(data)

    def sendmsg(self, parts: list[bytes], *_: object) -> int:
        return sum(map(len, parts))

    family = socket.AF_INET
    setblocking = fileno = close = lambda self, *_: 0


class _Owner(Inbox):
    """A worker's inbox with one message expected, as the communicator has it."""

    def __init__(self) -> None:
        import numpy as np

        super().__init__()
        self.enter(5, {PEER})
        self.post((PEER, 7, 5, 3), np.zeros(64, np.uint8))
        self.up = False

    def on_link_up(self, link: Link) -> None:
        self.up = True

    def on_link_broken(self, link: Link, why: str) -> None:
        link.close()

    def watch(self, link: Link, events: int) -> None:
        pass


def _link(data: bytes) -> tuple[_Owner, Link]:
    owner = _Owner()
    shake = Handshake(SECRET, initiator=False, context=b"link")
    return owner, Link(owner, _Socket(data), shake, b"")  # type: ignore[arg-type]


def data_stranger(data: bytes) -> None:
    """A connection to a worker, from its first byte on."""
    owner, link = _link(data)
    link.start()
    link.on_event(select.EPOLLIN)
    assert not owner.up


def data_member(data: bytes) -> None:
    """What a worker receives from one that has proved itself."""
    _, link = _link(data)
    link._handshake.done = link.is_up = True
    link.peer = PEER
    link.on_event(select.EPOLLIN)


HEADER = b'[[[0,[2,3]],[4,[]]],[true,false],[[[3,1],[]],["tuple",0,1],[]]]'


def activations(data: bytes) -> None:
    """The header of a message between pipeline stages."""
    import torch

    from elaswave.engines.pipeline.layers.messages import HEADER_WORDS, allocate_for_header

    size = 8 * HEADER_WORDS
    allocate_for_header(torch.frombuffer(bytearray(data[:size].ljust(size, b"\0")), dtype=torch.int64))


# -- files and command lines -----------------------------------------------------------------------------------


@cache
def _folder() -> Path:
    memory = Path("/dev/shm")
    folder = tempfile.TemporaryDirectory(prefix="parsers-", dir=memory if memory.is_dir() else None)
    _kept.append(folder)
    return Path(folder.name)


_kept: list[tempfile.TemporaryDirectory[str]] = []


def _file(name: str, data: bytes) -> Path:
    path = _folder() / name
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(data)
    return path


def checkpoint_manifest(data: bytes) -> None:
    """What a checkpoint says about itself, and whether a run can go on from it."""
    folder = _file(f"checkpoint/{MANIFEST_FILE}", data).parent
    check_manifest(read_manifest(folder), load(None), folder)


def events(data: bytes) -> None:
    """A run folder, up to the pages that people read; settings stand before the first empty line."""
    settings, _, lines = data.partition(b"\n\n")
    _file(f"run/{CONFIG_FILE}", settings)
    folder = _folder() / "run"
    _file(f"run/{EVENTS_FOLDER}/rank-0.jsonl", lines + b"\n")
    report = build_report(read_history(folder), None)
    json.dumps(as_json(report), allow_nan=False)
    page(report)
    window = RunPages(folder)
    assert all(window.answer(path) for path in ("/live", "/status.json"))


def history(data: bytes) -> None:
    """What the checker of runs reads: settings, an empty line, and the events of one process."""
    settings, _, lines = data.partition(b"\n\n")
    _file(f"history/{CONFIG_FILE}", settings)
    _file(f"history/{EVENTS_FOLDER}/rank-0.jsonl", lines)
    checker.check(_folder() / "history", over=False)


def names(data: bytes) -> None:
    """Names of runs and checkpoints stay inside of their folder."""
    name, parent = data.decode(errors="replace"), Path("/runs")
    for folder in (
        known_before_start(name, {"ELASWAVE_RUNS": "/runs"}),
        of_torchrun(name, name, {"ELASWAVE_RUNS": "/runs"}),
    ):
        assert folder is None or (folder.parent == parent and folder.name not in ("", ".", ".."))
    if name and "/" not in name and "\0" not in name and len(data) < 200 and name not in (".", ".."):
        folder = _folder() / "names"
        folder.mkdir(exist_ok=True)
        try:
            (folder / name).mkdir()
        except OSError, ValueError:  # no name for a file
            return
        folders.list_checkpoints(folder)
        (folder / name).rmdir()


def deepspeed_config(data: bytes) -> None:
    """What `--deepspeed` names, as settings of the trainer, and as those of a stock engine."""
    given = deepspeed.read(_file("ds_config.json", data))
    for judge in (lambda: overrides_for(given, batch_of(given, 4)), lambda: deepspeed.check_engine(given)):
        with suppress(ConfigError):
            judge()


def launch(data: bytes) -> None:
    """What an agent is told: seeds, then settings as JSON, then words of a command line."""
    endpoint, _, rest = data.decode(errors="replace").partition("\n")
    given, _, words = rest.partition("\n")
    for part in (
        lambda: seeds_of(endpoint, 2),
        lambda: elasticity_of({}, {ELASTICITY_VARIABLE: given}),
        lambda: load(None, words.split(" ")),
    ):
        try:
            part()
        except ConfigError:
            pass


# -- samples ---------------------------------------------------------------------------------------------------

_MESSAGES = tuple(map(wire.pack, MESSAGES))
_GREETING = Handshake(SECRET, initiator=True, context=b"node").hello()
_FRAMES = b"".join(
    (
        pack(FrameKind.DATA, last=True, group=7, epoch=5, tag=3, size=64, place=0) + bytes(64),
        pack(FrameKind.NOTE, group=7, epoch=6, tag=4, size=3, place=0) + b"abc",
        pack(FrameKind.OFFER, epoch=5, size=8, place=0),
    )
)
_MANIFEST = Manifest(
    step=3,
    digest="00ff",
    num_parts=1,
    scalars={"step": 3.0, "x": None},
    shapes={"w": (2, 3)},
    config=load(None).model_dump(mode="json"),
    corpus="c",
    versions={"torch": "2"},
)
_EVENTS = b"""{"training": {"steps": 2}}

{"kind": "run", "t": 1.0, "rank": 0, "worker_id": "a", "name": "x", "workers": 2}
{"kind": "view", "t": 1.1, "epoch": 1, "members": [[0, "a", 1], [1, "b", 2]], "reason": "formed"}
{"kind": "joined", "t": 1.2, "rank": 0, "worker_id": "a", "epoch": 1, "step": 0, "pid": 1}
{"kind": "step_committed", "t": 2.0, "step": 1, "epoch": 1, "rank": 0, "worker_id": "a", "micro_batches": [0],\
 "loss": 1.5, "digest": "ab", "counted": 1, "tokens": 8, "step_s": 0.5}
{"kind": "span", "t": 2.0, "name": "forward", "t0": 1.5, "t1": 1.9, "step": 1, "epoch": 1, "rank": 0, "worker_id": "a"}
{"kind": "fault", "t": 2.4, "what": "kill", "target_rank": 1, "target_pid": 2, "step": 2}
{"kind": "death", "t": 2.5, "worker_id": "b", "rank": 1, "pid": 2, "evidence": "x"}
{"kind": "recovery", "t": 3.0, "epoch": 2, "step": 1, "rank": 0, "worker_id": "a", "lost": [1], "cause": "lost rank 1",\
 "phases_s": {"agree": 0.1, "plan": 0.2}, "stage": 0, "layers": [[0, 2]], "micro_batches": 2, "plan": "so"}
{"kind": "slow", "t": 3.2, "target_rank": 0, "message": "slow"}
{"kind": "left", "t": 4.0, "rank": 0, "worker_id": "a", "step": 2, "reason": "finished"}
"""
_HISTORY = b"""{"training": {"steps": 1, "train_batch_size": 2, "micro_batch_size": 1}}

{"kind": "node", "t": 1.0, "pid": 3, "node_id": "n", "started_ticks": 5, "listeners": [7]}
{"kind": "view", "t": 1.1, "epoch": 1, "follows": 0, "term": 0, "node_id": "n", "members": [[0, "a", 1]]}
{"kind": "joined", "t": 1.2, "worker_id": "a", "pid": 1, "epoch": 1, "started_ticks": 5, "listeners": [], "memory": 9}
{"kind": "ballot", "t": 1.5, "worker_id": "a", "pid": 1, "epoch": 1, "step": 1, "losses": [0, 1],\
 "gradients": [[0, 0, 2], [1, 0, 2]]}
{"kind": "step_committed", "t": 1.6, "worker_id": "a", "pid": 1, "epoch": 1, "step": 1, "voted": 1, "digest": "ab",\
 "loss": 1.5}
{"kind": "fault", "t": 1.7, "what": "clock", "target_pid": 1, "ahead_s": 5.0}
{"kind": "recovery", "t": 1.8, "worker_id": "a", "pid": 1, "epoch": 1, "step": 1, "memory": 9}
{"kind": "error", "t": 1.9, "worker_id": "a", "pid": 1, "message": "x"}
{"kind": "left", "t": 2.0, "worker_id": "a", "pid": 1, "reason": "finished"}
"""
_DEEPSPEED = b"""{"train_batch_size": 64, "gradient_clipping": 1.0, "zero_optimization": {"stage": 1},
 "bf16": {"enabled": true}, "optimizer": {"type": "AdamW", "params": {"lr": 0.001, "betas": [0.9, 0.95]}},
 "pipeline": {"stages": 2}, "scheduler": {"type": "WarmupLR", "params": {"warmup_num_steps": 10}},
 "activation_checkpointing": {},
 "elasticity": {"enabled": true, "max_train_batch_size": 64, "micro_batch_sizes": [2, 4], "min_gpus": 1, "max_gpus": 8}}
"""
_LAUNCH = b'10.0.0.1:29400,[::1]:5,host\n{"heartbeat_s": 0.1}\n--training.steps 5 --optimizer.options.eps=0.1'


def _tomls(folder: str) -> tuple[bytes, ...]:
    return tuple(path.read_bytes() for path in sorted((CONFIGS / folder).glob("*.toml")))


PARSERS = {
    "messages of the control plane": Parser(wire.unpack, (ProtocolError,), _MESSAGES),
    "strangers to a node": Parser(control_stranger, (ProtocolError,), (_GREETING, _GREETING + bytes(32))),
    "intruders into a connection of nodes": Parser(control_intruder, (ProtocolError,), (bytes(40), *_MESSAGES)),
    "strangers to a worker": Parser(data_stranger, (), (_GREETING, _GREETING + bytes(32))),
    "frames between workers": Parser(data_member, (), (_FRAMES,)),
    "activations": Parser(activations, (ProtocolError,), (bytes(8) + (99).to_bytes(8, "little") + HEADER.ljust(99),)),
    "rows of members": Parser(read_row, (ProtocolError,), (b'[1, {"a": null}]',)),
    "checkpoints": Parser(checkpoint_manifest, (ConfigError,), (_MANIFEST.to_json().encode(),)),
    "configurations": Parser(lambda data: load(_file("config.toml", data)), (ConfigError,), _tomls("train")),
    "scenarios": Parser(lambda data: scenario.load(_file("faults.toml", data)), (ConfigError,), _tomls("faults")),
    "events": Parser(events, (), (_EVENTS,)),
    "histories": Parser(history, (ConfigError,), (_HISTORY,)),
    "configs of DeepSpeed": Parser(deepspeed_config, (ConfigError,), (_DEEPSPEED,)),
    "names of runs": Parser(names, (LaunchError,), (b"20260131-235959-gpt", b"step-00000040", b".step-00000040.7")),
    "what an agent is told": Parser(launch, (), (_LAUNCH,)),
}
