"""The manual's diagrams, as boxes and arrows; `python -m support.reference` in tests/ writes them to docs/pictures/."""

from dataclasses import dataclass

from markupsafe import Markup

from elaswave.reports.markup import el

WIDTH = 880
LINE_HEIGHT = 19
STYLE = """
svg {
  --paper: #fff; --ink: #1f2430; --line: #6b7280;
  --plain: #eef0f4; --work: #d9e7fd; --safe: #d7f1de; --restart: #fde6cd
}
@media (prefers-color-scheme: dark) {
  svg {
    --paper: #1e2129; --ink: #e6e8ee; --line: #9aa1b1;
    --plain: #313643; --work: #24406b; --safe: #215238; --restart: #66421c
  }
}
text { font: 14px system-ui, sans-serif; fill: var(--ink) }
.title { font-weight: 600 }
rect, .arrow { stroke: var(--line); fill: none }
.arrow { stroke-width: 1.5; marker-end: url(#head) }
.frame { stroke-dasharray: 6 4 }
.paper { fill: var(--paper); stroke: none }
.plain { fill: var(--plain) }
.work { fill: var(--work) }
.safe { fill: var(--safe) }
.restart { fill: var(--restart) }
"""

Point = tuple[float, float]


@dataclass(frozen=True)
class Box:
    """Its first line is a title, and `kind` is a class of the style."""

    x: float
    y: float
    width: float
    height: float
    kind: str
    lines: tuple[str, ...]

    @property
    def center(self) -> Point:
        return self.x + self.width / 2, self.y + self.height / 2

    @property
    def top(self) -> Point:
        return self.center[0], self.y

    @property
    def bottom(self) -> Point:
        return self.center[0], self.y + self.height

    @property
    def left(self) -> Point:
        return self.x, self.center[1]

    @property
    def right(self) -> Point:
        return self.x + self.width, self.center[1]

    def draw(self) -> Markup:
        shape = el("rect", x=self.x, y=self.y, width=self.width, height=self.height, rx=8, class_=self.kind)
        if self.kind == "frame":
            return el("g", shape, el("text", self.lines[0], x=self.x + 12, y=self.y + 22, class_="title"))
        x, y = self.center
        first_y = y + 5 - LINE_HEIGHT * (len(self.lines) - 1) / 2
        texts = [
            label(line, (x, first_y + LINE_HEIGHT * number), "note" if number else "title")
            for number, line in enumerate(self.lines)
        ]
        return el("g", shape, *texts)


def label(text: str, at: Point, kind: str = "note") -> Markup:
    return el("text", text, x=at[0], y=at[1], class_=kind, style="text-anchor: middle")


def arrow(*points: Point) -> Markup:
    return el("polyline", points=" ".join(f"{x:g},{y:g}" for x, y in points), class_="arrow")


def diagram(height: int, boxes: list[Box], marks: list[Markup]) -> str:
    tip = el("path", d="M0 0L8 4L0 8z", style="fill: var(--line)")
    head = el("marker", tip, id="head", markerWidth=8, markerHeight=8, refX=8, refY=4, orient="auto")
    paper = el("rect", width=WIDTH, height=height, rx=10, class_="paper")
    parts = [el("style", Markup(STYLE)), head, paper, *(box.draw() for box in boxes), *marks]
    size = {"viewBox": f"0 0 {WIDTH} {height}", "width": WIDTH}
    return el("svg", Markup("\n".join(parts)), xmlns="http://www.w3.org/2000/svg", **size) + "\n"


def processes() -> str:
    node = Box(10, 10, 660, 380, "frame", ("one node",))
    agent = Box(170, 40, 340, 70, "plain", ("torchrun's agent", "starts, watches and replaces workers"))
    server = Box(170, 150, 340, 60, "plain", ("fork server", "has imported torch and the script's packages"))
    workers = [
        Box(25, 280, 150, 90, "work", ("worker, rank 0", "trains on GPU 0,", "logs and saves")),
        Box(190, 280, 150, 90, "work", ("worker, rank 1", "trains on GPU 1")),
        Box(355, 280, 150, 90, "work", ("worker, rank 2", "trains on GPU 2")),
        Box(520, 280, 135, 90, "safe", ("hot standby", "waits for a rank,", "without a GPU")),
    ]
    others = Box(715, 25, 155, 100, "plain", ("other agents", "agree on who", "is in the job"))
    peers = Box(715, 280, 155, 90, "work", ("other workers", "exchange gradients", "and snapshots"))
    forks = [arrow(server.bottom, (server.bottom[0], 245), (worker.top[0], 245), worker.top) for worker in workers]
    between_workers = (workers[2].bottom, (workers[2].bottom[0], 408), (peers.bottom[0], 408), peers.bottom)
    marks = [
        arrow(agent.bottom, server.top),
        *forks,
        label("forks", (370, 233)),
        arrow(agent.right, others.left),
        arrow(others.left, agent.right),
        label("heartbeats", (595, 65)),
        arrow(*between_workers),
        arrow(*reversed(between_workers)),
        label("NCCL, or the built-in transport", (610, 428)),
    ]
    return diagram(440, [node, agent, server, *workers, others, peers], marks)


def snapshots() -> str:
    nodes = [Box(10, 10, 400, 320, "frame", ("node A",)), Box(470, 10, 400, 320, "frame", ("node B",))]
    shard = Box(40, 50, 340, 80, "work", ("GPU of rank 0", "its shard of weights and optimizer state"))
    snapshot = Box(40, 220, 340, 90, "safe", ("host memory of rank 0", "the snapshot of that shard,", "in two buffers"))
    holders = [
        Box(500, 50, 340, 80, "safe", ("host memory of rank 8", "a copy of rank 0's snapshot")),
        Box(500, 150, 340, 80, "safe", ("host memory of rank 9", "a second copy")),
    ]
    marks = [
        arrow(shard.bottom, snapshot.top),
        label("after each step", (275, 180)),
        *(arrow(snapshot.right, (440, snapshot.right[1]), (440, holder.left[1]), holder.left) for holder in holders),
        label("If node A fails, the survivors rebuild", (670, 270)),
        label("its shards from such copies.", (670, 270 + LINE_HEIGHT)),
        label("Every rank has two holders. In a job of one node, they map its buffers and need no copy.", (440, 358)),
    ]
    return diagram(375, [*nodes, shard, snapshot, *holders], marks)


def failures() -> str:
    cases = [
        (
            ("your own loop", "with the whole model on each worker"),
            ("safe", "The others compute the missing batches.", "No step is lost."),
        ),
        (
            ("the Trainer, Accelerate, Lightning, Fabric", "also sharded; or any model-parallel group"),
            ("safe", "The others wait for the replacement.", "No step is lost."),
        ),
        (
            ("your own loop with FSDP2", "or torchtitan, Automodel"),
            ("safe", "The others reshard, and repeat the step.", "No step is lost."),
        ),
        (
            ("DDP, FSDP or DeepSpeed used directly", "or a script that has fallen back"),
            ("restart", "All processes restart.", "The steps since the script's checkpoint are lost."),
        ),
    ]
    boxes = []
    marks = [label("your script uses", (195, 28), "title"), label("when a worker fails", (665, 28), "title")]
    for number, (script, (kind, *outcome)) in enumerate(cases):
        y = 44 + 78 * number
        cause = Box(15, y, 360, 64, "plain", script)
        effect = Box(465, y, 400, 64, kind, tuple(outcome))
        boxes += [cause, effect]
        marks.append(arrow(cause.right, effect.left))
    return diagram(358, boxes, marks)


DIAGRAMS = {f"pictures/{draw.__name__}.svg": draw for draw in (processes, snapshots, failures)}
