"""The manifest that describes a checkpoint: its fields, how it is read, and whether it fits a run."""

import hashlib
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from itertools import product, zip_longest
from pathlib import Path
from typing import Any

from pydantic import NonNegativeInt, TypeAdapter

from elaswave.base import redaction
from elaswave.base.splitmix import mix
from elaswave.config import LOOP_MODEL_NAME, Config, Denormals, settings_in
from elaswave.errors import ConfigError
from elaswave.state import weight_shards
from elaswave.state.checkpoint import migrate

MANIFEST_FILE = "elaswave.json"
BUFFERS_FILE = "buffers.safetensors"  # of a config's model
FORMAT = 2
MANIFEST_BYTES_MAX = 64 << 20

RESUME_SETTING = "checkpoint.resume"
INIT_SETTING = "checkpoint.init"
SEED_SETTING = "torch.manual_seed"  # in `Manifest.made`
GROUP_NUMBER = re.compile(r"(?<=^optimizer\.groups\.)\d+")  # there, too
GROUP_MEMBERS = re.compile(r"optimizer\.groups\.(\d+)\.parameters")
MUST_MATCH = (("model", None), ("training", "numerics"), ("optimizer", "name"))
"""Settings (a whole section, or one key) that must be the same, as they change the meaning of the tensors."""
NOTES_OF_WRITER = ("transformers_version", "_name_or_path")  # keys of a config.json that say nothing of its model
REPORTED = ("data", "training", "optimizer")
"""Sections whose other settings may be changed; the user is told that the bits will differ."""
WITHOUT_EFFECT = (
    *(("data", key) for key in ("evaluate_every_steps", "held_out_path", "held_out_split", "max_epochs", "tokenizer")),
    *(("training", key) for key in ("activation_checkpointing", "keep_attention")),
)
"""Settings of these sections that change no bit, unless they change the identity of the data, too."""
VALUE_CHARACTERS_MAX = 300  # a longer list is told by its first change

type FileDigests = tuple[str, str, str]  # a file's name, a digest of some blocks, and one of all its bytes or none
type SampleRange = tuple[int, int, int]  # the first sample, the one behind the last, and the offset of the first


@dataclass(frozen=True, slots=True, kw_only=True)
class FileLayout:
    """Where a source's samples lie in its files, counted in tokens, or in rows if `sample_length` is 0.

    Attributes:
        lengths: of each file; none if they are unknown, or samples mix the files.
        trained: the length of all that is not held out.
        num_masks: the files behind the others that only say which tokens are targets.
    """

    lengths: tuple[NonNegativeInt, ...] = ()
    trained: NonNegativeInt = 0
    sample_length: NonNegativeInt = 0
    num_masks: NonNegativeInt = 0

    @property
    def stride(self) -> int:
        return self.sample_length or 1


@dataclass(frozen=True, slots=True, kw_only=True)
class Narrowing:
    """The epoch in which a source has last lost files to `exclude`. It had `size` samples.

    Attributes:
        ranges: those of its samples that remain, with their offsets in the remaining files.
        start: the source's count at which an epoch of only these would have begun.
    """

    epoch: NonNegativeInt
    size: NonNegativeInt
    ranges: tuple[SampleRange, ...]
    start: int

    @property
    def end(self) -> int:
        return self.start + sum(stop - first for first, stop, _ in self.ranges)


@dataclass(frozen=True, slots=True, kw_only=True)
class SourcePosition:
    """How far a training has read one source.

    Attributes:
        identity, size: a digest of its samples, and their number; a migrated place may lack both.
        seed, slot: select its order: `training.seed`, and its position in the blend that first had it, if any.
        count: the samples that were read, in all epochs.
        files: those that a config's source has; none in older checkpoints.
        narrowing: None unless it has lost files to `exclude` since it was begun.
    """

    name: str = ""
    identity: str = ""
    size: NonNegativeInt = 0
    seed: int = 0
    slot: int | None = None
    count: NonNegativeInt = 0
    files: tuple[FileDigests, ...] = ()
    layout: FileLayout = FileLayout()
    narrowing: Narrowing | None = None

    @property
    def key(self) -> int:
        """Selects the permutations of its epochs."""
        return self.seed if self.slot is None else mix(self.seed) ^ self.slot


@dataclass(frozen=True, slots=True, kw_only=True)
class DataPosition:
    """Where a pipeline's training is in its data after a step.

    Attributes:
        samples: of all steps so far.
        sources: all that it has ever had, in the order of their first use.
        targets_per_sample: the nominal number that its losses are divided by, which decides last digits; 0 if unknown.
        seed: that of the script which began the training; None if `training.seed` counts.
    """

    step: NonNegativeInt = 0
    samples: NonNegativeInt = 0
    sources: tuple[SourcePosition, ...] = ()
    targets_per_sample: NonNegativeInt = 0
    seed: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class EarlierStage:
    """The checkpoint that a stage of a model's life began from, and what it `kept` of that beside the weights."""

    path: str
    step: int
    digest: str
    kept: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Manifest:
    """Description of a whole state: a JSON file beside the tensors. A folder with this file is complete.

    Attributes:
        digest: the digest of the whole state, 16 hexadecimal digits, as announced at the commit.
        num_parts: number of files with tensors, one per worker at that time.
        scalars: state of the optimizer that is not per element; for a loop, the seed that its data depend on.
        corpus: identity of the data.
        place: where a pipeline is in its data; a loop has that in its state.
        corpus_files: names that identify the data, too; only `migrate` sets them.
        versions: the versions of software that changes bits, such as torch.
        run: name of the run that wrote it; empty in older checkpoints, which lack this and what follows.
        made: settings of the optimizer as the script made it, by dotted key; the state may have later ones.
        code: digests of the `script` and of the structure of its `model`, as far as they are known.
        model: config, source and adapters of a model of transformers that the script gave to `job.pipeline`.
        attempt: the name of the one save that all the checkpoint's files come from.
        rules: the revision of the formats and results of the release that wrote it; see `migrate`.
        readers: the revision of that release's readers of data.
        buffers: the shapes of those stored buffers of a pipeline's script that belong in a state dict.
        attention: a pipeline's deterministic attention, such as FA3; empty for torch's own.
        schedules: a recent state of each of a pipeline's schedulers, which saves running it from step 1.
        is_milestone: no run deletes it, whatever its own settings.
        left_out: what the training's result lacks, for which a run that goes on from here ends with status 1.
        first_weights: a digest of a script's, or of the files that a config names, empty for none; None if unknown.
        files: a digest of each file of a config's model that lies beside the manifest, by name.
        arguments: the script's, as workers compare them; None if they are unknown.
        stages: those before this training, oldest first.
    """

    step: int
    digest: str
    num_parts: int
    scalars: Mapping[str, float | int | bool | None]
    shapes: Mapping[str, tuple[int, ...]]
    config: Mapping[str, Any]
    corpus: str
    versions: Mapping[str, str]
    corpus_files: tuple[str, ...] = ()
    run: str = ""
    made: Mapping[str, str] = field(default_factory=dict)
    code: Mapping[str, str] = field(default_factory=dict)
    model: Mapping[str, Any] = field(default_factory=dict)
    attempt: str = ""
    buffers: Mapping[str, tuple[int, ...]] = field(default_factory=dict)
    attention: str = ""
    schedules: tuple[str, ...] = ()
    is_milestone: bool = False
    left_out: str = ""
    first_weights: str | None = None
    files: Mapping[str, str] = field(default_factory=dict)
    arguments: Mapping[str, str] | None = None
    stages: tuple[EarlierStage, ...] = ()
    place: DataPosition = DataPosition()
    rules: int = migrate.REVISION
    readers: int = migrate.READERS

    @property
    def whole_shapes(self) -> dict[str, tuple[int, ...]]:
        """The shapes of the parameters by name; `shapes` has those of the stored tensors, which may be slices."""
        return weight_shards.whole_shapes(self.shapes)

    @property
    def is_last(self) -> bool:
        """Whether the training has made all its steps."""
        return self.step >= self.setting("training", "steps")

    def setting(self, section: str, key: str) -> Any:
        return settings_in(self.config)[section][key]

    def continues(self, older: Manifest) -> bool:
        """Return whether this is a later step of the same training. Some scripts choose a new seed at each start."""
        made = numbered_like(older.made, self.made)
        options = (self.made.keys() & made.keys()) - {SEED_SETTING}
        return (
            self.step > older.step
            and (self.corpus == older.corpus or older.has_plan(settings_in(self.config)["data"]))
            and self.setting("training", "seed") == older.setting("training", "seed")
            and all(self.made[name] == made[name] for name in options)
            and not changed_code(older.code, self.code)
        )

    def has_data(self, identity: str, config: Config) -> bool:
        """Return whether a run with this config, whose data has this identity, goes on with the checkpoint's data."""
        data = config.data.model_dump(mode="json")
        stored = settings_in(self.config)["data"]
        # The resume then compares each source, and names a file that has changed, and the way on.
        has_paths = stored == data and any(source.files for source in self.place.sources)
        may_be_same = has_paths or migrate.may_be_read_otherwise(self.readers, stored, data)
        return self.has_corpus(identity, config) or self.has_plan(data) or may_be_same

    def has_plan(self, data: Mapping[str, Any]) -> bool:
        """Return whether a config plans the same switches to the same paths.

        Their files may be made at any time, so no identity tells that. A resume compares each source that was begun.
        """
        stored = settings_in(self.config)["data"]
        has_paths = any(switch.get("path") or switch.keys() & {"blend", "files"} for switch in data["switches"])
        return has_paths and bool(self.place.sources) and stored == data

    def has_corpus(self, identity: str, config: Config) -> bool:
        """Return whether the checkpoint's run has trained the data that has this identity, and that a config names."""
        return self.corpus == identity or self.corpus_files == migrate.names_of_files(config.data.model_dump())

    def to_json(self) -> str:
        return redaction.known().hidden(json.dumps({"format": FORMAT, **asdict(self)}, indent=1))


def digest_of_bytes(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:16]


def leaves_of(table: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Return the values in a table and in all tables within it, by dotted key."""
    leaves = dict[str, Any]()
    for key, value in table.items():
        leaves |= leaves_of(value, f"{prefix}{key}.") if isinstance(value, Mapping) else {f"{prefix}{key}": value}
    return leaves


def numbered_like(stored: Mapping[str, str], present: Mapping[str, str]) -> dict[str, str]:
    """Return a value of `Manifest.made` in which each group has the number of the present one with its parameters."""
    before, now = (
        {found[1]: mark for name, mark in made.items() if (found := GROUP_MEMBERS.fullmatch(name))}
        for made in (stored, present)
    )
    numbers = {number: number for number in before if before[number] == now.get(number)}
    for number, other in product(before, now):
        if before[number] == now[other] and number not in numbers and other not in numbers.values():
            numbers[number] = other
    free = (number for number in before | now if number not in numbers.values())
    numbers |= {number: next(free) for number in before if number not in numbers}
    return {GROUP_NUMBER.sub(lambda old: numbers.get(old[0], old[0]), name): text for name, text in stored.items()}


def changed_code(stored: Mapping[str, str], present: Mapping[str, str]) -> list[str]:
    """Return the names of the digests that differ between two values of `Manifest.code`; an unknown one doesn't."""
    return [name for name, digest in stored.items() if present.get(name, digest) != digest]


# The values with which a run does as the one before it. No set, as a blend has no hash.
INHERITING_VALUES = [("training", "denormals", Denormals.AUTO.value)]
_MANIFEST_VALIDATOR = TypeAdapter(Manifest)


def read_manifest(folder: Path) -> Manifest:
    """Return the manifest of a complete checkpoint.

    Raises ConfigError if it is missing, not readable, or of another format.
    """
    path = folder / MANIFEST_FILE
    try:
        if path.stat().st_size > MANIFEST_BYTES_MAX:
            raise ValueError(f"larger than {MANIFEST_BYTES_MAX >> 20} MiB")
        values = json.loads(redaction.known().revealed(path.read_text(), is_json=True, may_lack=True))
        if not isinstance(values, dict):
            raise ValueError("it is not a JSON object")
        if (number := values.pop("format", None)) not in range(1, FORMAT + 1):
            newer = isinstance(number, int) and number > FORMAT
            raise ValueError(f"its format is {number}, not {FORMAT}" + newer * "; a newer release of elaswave reads it")
        manifest = _MANIFEST_VALIDATOR.validate_python(migrate.manifest(values))
        int(manifest.digest, 16)  # raises ValueError unless it is hexadecimal
    except FileNotFoundError:
        why = f"holds no complete checkpoint: there is no {MANIFEST_FILE}"
        raise ConfigError(RESUME_SETTING, str(folder), why) from None
    except (OSError, ValueError, RecursionError) as error:
        why = f"{MANIFEST_FILE} cannot be used ({error}); choose another checkpoint"
        raise ConfigError(RESUME_SETTING, str(folder), why) from error
    return manifest


def check_manifest(manifest: Manifest, config: Config, folder: Path) -> tuple[str, ...]:
    """Check that a checkpoint fits a run; returns changed settings that decide the bits, one text each."""
    present: Mapping[str, Any] = config.model_dump(mode="json")
    steps = present["training"]["steps"] = config.last_step(manifest.step, manifest.place.samples)
    stored = settings_in(manifest.config)
    for name, before, after in fixed_settings(manifest, present):
        if before != after:
            why = f"was written with {name} = {_shortened(before)}, this run has {_shortened(after)}"
            if config.model.name != LOOP_MODEL_NAME:
                why += f"; set it as it was, or begin a next stage from this checkpoint with {INIT_SETTING}"
            raise ConfigError(RESUME_SETTING, str(folder), why)
    unknown = [
        (f"{section}.{name}", value)
        for section in ("model", *REPORTED)
        for name, value in stored[section].items()
        if name not in present[section] and value  # written by a newer release; a value that is off changes nothing
    ]
    for name, value in unknown:
        if name.startswith("model."):
            why = f"was written with {name} = {value!r}, which this release does not know; use the one that wrote it"
            raise ConfigError(RESUME_SETTING, str(folder), why)
    if manifest.step > steps and config.model.name != LOOP_MODEL_NAME:  # a script may have more loops
        raise ConfigError(RESUME_SETTING, str(folder), f"is of step {manifest.step}, beyond training.steps = {steps}")
    changed = changes_in(stored, present, REPORTED)
    return (*changed, *(f"{name} is not known to this release, was {value!r}" for name, value in unknown))


def fixed_settings(manifest: Manifest, present: Mapping[str, Any]) -> Iterator[tuple[str, Any, Any]]:
    """Yield the name, the stored and the present value of each setting that a resume can't change.

    A path counts only if the checkpoint doesn't know the contents of its files.
    """
    stored = settings_in(manifest.config)
    knows_config = "model_type" in stored["model"]["config"]
    by_contents = {"config", *("path", "revision") * knows_config, *("base",) * (manifest.first_weights is not None)}
    for section, key in MUST_MATCH:
        for name in [key] if key else sorted(present[section].keys() - by_contents):
            yield f"{section}.{name}", stored[section][name], present[section][name]
    before, after = (leaves_of(settings["model"]["config"]) for settings in (stored, present))
    for name in sorted(before | after) if manifest.first_weights is not None else ():
        if name.rpartition(".")[2] not in NOTES_OF_WRITER:
            yield f"model.config.{name}", before.get(name), after.get(name)


def changes_in(stored: Mapping[str, Any], present: Mapping[str, Any], sections: Sequence[str]) -> list[str]:
    """Return a text for each setting of some sections in which a run differs from the one that it resumes."""
    return [
        _describe_change(f"{section}.{name}", stored[section][name], after)
        for section in sections
        for name, after in present[section].items()
        if stored[section][name] != after and (section, name, after) not in INHERITING_VALUES
        if (section, name) not in WITHOUT_EFFECT
    ]


def _describe_change(key: str, before: Any, after: Any) -> str:
    """Say how a setting has changed; of a long list, such as a blend, only how many entries have, and the first."""
    if max(len(repr(before)), len(repr(after))) > VALUE_CHARACTERS_MAX and type(before) is type(after):
        if isinstance(after, list):
            pairs = [(number, *pair) for number, pair in enumerate(zip_longest(before, after)) if pair[0] != pair[1]]
            number, old, new = pairs[0]
            counts = f"{len(after):,} entries, was {len(before):,}, and {len(pairs):,} differ"
            return f"{key} has {counts}, such as {_describe_change(f'{key}.{number}', old, new)}"
        if isinstance(after, dict):
            name = next(name for name in after | before if before.get(name, ...) != after.get(name, ...))
            return _describe_change(f"{key}.{name}", before.get(name), after.get(name))
    return f"{key} = {_shortened(after)}, was {_shortened(before)}"


def _shortened(value: Any) -> str:
    text = repr(value)
    return text if len(text) <= VALUE_CHARACTERS_MAX else f"{text[:VALUE_CHARACTERS_MAX]}..."
