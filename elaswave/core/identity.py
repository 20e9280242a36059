"""The fingerprint of a job: what must be equal on all workers, compared when one joins.

A digest decides. A few readable settings come with it, to tell the user what differs.

Left out is what may well differ between hosts: comments, absolute paths, options such as `--port`, and secrets.
"""

import ast
import contextlib
import hashlib
import json
import os
import platform
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch.optim import Optimizer

from elaswave.base.device import choose
from elaswave.base.grouping import grouped
from elaswave.base.redaction import is_secret, redacted
from elaswave.communicator.torch_group import resolve
from elaswave.config import DENORMALS_MARK, FILE_SOURCES, Collectives, Config, Denormals
from elaswave.config.given import is_setting
from elaswave.control.primary.compatibility import CUT, DATA, DENORMALS, DEVICE, PARAMETERS, SCRIPT
from elaswave.launch.command import may_differ, normalized
from elaswave.launch.launch_settings import TRAINER_MODULE
from elaswave.launch.worker.script_facts import original_of
from elaswave.launch.worker.unused_settings import peek_arguments
from elaswave.state.checkpoint import migrate
from elaswave.state.numerics.threads import can_flush

# Paths may differ between nodes, so scripts are compared by code, settings files by content, absolute paths not at all.

PLACE_ARGUMENTS = frozenset(
    {"device", "gpu", "host", "hostname", "local_rank", "log_level", "master_addr", "master_port", "node_rank", "port"}
    | {"progress", "quiet", "rank", "verbose"}
)
"""Arguments that say where a worker runs or how much it prints; many programs use these names."""
SETTINGS_SUFFIXES = frozenset({".cfg", ".conf", ".ini", ".toml", ".yaml", ".yml"})
"""Suffixes of settings files, which programs read and don't write while they train; workers compare their content."""
CONTENT_BYTES_MAX = 1 << 20  # a larger file is not a settings file
PARSER_ERRORS = (SyntaxError, ValueError, RecursionError, MemoryError)

Offer = tuple[str, Mapping[str, str]]  # digest of what must be equal on all workers, and readable parts of it


def script_digest(environ: Mapping[str, str]) -> str:
    """Return a digest of the script's code as it was when the job began.

    Empty for a process without a script, such as a notebook or `python -c`, and for ElasWave's trainer, which is fully
    described by its config.
    """
    script = _script(environ)
    return "" if script is None else _code_digest(script)


def former_script_digests(environ: Mapping[str, str]) -> set[str]:
    """Return the digests that this process's script has in checkpoints which an earlier Python has written."""
    with contextlib.suppress(OSError, *PARSER_ERRORS):
        if script := _script(environ):
            return {_short_digest(dump.encode()) for dump in migrate.former_dumps(script.read_bytes())}
    return set()


def _script(environ: Mapping[str, str]) -> Path | None:
    """Return the file with the script's text as it was when the job began; None if there is no script."""
    main = sys.modules["__main__"]
    spec = getattr(main, "__spec__", None)
    path = getattr(main, "__file__", None)
    return None if path is None or (spec is not None and spec.name == TRAINER_MODULE) else original_of(path, environ)


def structure_digest(models: Iterable[torch.nn.Module]) -> str:
    """Return a digest of the kinds of the models' innermost modules, with the options of torch's own.

    Wrappers and sharding don't count, as they may change with the workers. Nor do ElasWave's own modules, which the
    config describes.
    """
    leaves = (module for model in models for module in model.modules() if next(module.children(), None) is None)
    return digest_of([*filter(None, map(_description, leaves))])


def _description(module: torch.nn.Module) -> str:
    """Return a module's class, without the subclass that sharding gives it; empty for a module of ElasWave."""
    kind = next(kind for kind in type(module).__mro__ if not kind.__module__.startswith("torch.distributed."))
    if kind.__module__.startswith("elaswave."):
        return ""
    return f"{kind.__name__}({module.extra_repr() if kind.__module__.startswith('torch.nn.') else ''})"


def command_identity(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the script's digest, and those of its arguments that affect the result; empty without a script."""
    if not (script := script_digest(environ)):
        return {}
    return {
        name: value
        for name, value in ({SCRIPT: script} | argument_identity(peek_arguments())).items()
        if not may_differ(name.removeprefix("argument ").removesuffix(" text"), environ)
    }


def argument_identity(words: Sequence[str]) -> dict[str, str]:
    """Return the comparable values of a script's arguments, by name, or by position if they have none.

    Arguments that may differ between workers, secrets and settings of the config are left out.
    """
    return {
        f"argument {name}": " ".join(map(_comparable_value, values))
        for name, values in grouped(_names_and_values(redacted(words))).items()
        if not (normalized(name) in PLACE_ARGUMENTS or is_secret(name) or is_setting(name.lstrip("-")))
    }


def _names_and_values(words: Iterable[str]) -> Iterator[tuple[str, str]]:
    """Parse `--name value`, `--name=value` and `name=value`; a word without a name gets its position.

    Which options take no value is unknown here, so the word after any option counts as its value.
    """
    option = ""
    number = 0
    for word in words:
        if word.startswith("-") and not re.match(r"-\.?\d", word):
            if option:
                yield option, "given"
            option, equals, value = word.partition("=")
            if equals:
                yield option, value
                option = ""
        elif option:
            yield option, word
            option = ""
        else:
            number += 1
            name, equals, value = word.partition("=")
            yield (name, value) if equals and name else (str(number), word)
    if option:
        yield option, "given"


def _comparable_value(value: str) -> str:
    """Return what is compared of an argument's value.

    For a settings file that is its content, and for an absolute path only that it is one.

    What else exists at a path must not matter, as the job creates files there before further workers join.
    """
    path = Path(os.path.expanduser(value))  # which leaves a word such as Hydra's `~logger` as it is
    if path.suffix.lower() in SETTINGS_SUFFIXES:
        with contextlib.suppress(OSError):
            if path.stat().st_size <= CONTENT_BYTES_MAX:
                return f"a file of settings ({_short_digest(path.read_bytes())})"
    return "a path" if path.is_absolute() else value


def _code_digest(script: Path) -> str:
    """Return a digest of a script's code; comments and formatting don't count."""
    try:
        text = script.read_bytes()
    except OSError:
        return "unknown"
    try:
        return _short_digest(ast.dump(ast.parse(text)).encode())
    except PARSER_ERRORS:
        return _short_digest(text)


def _short_digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:16]


SHARED_SECTIONS = ("model", "data", "training", "optimizer", "parallelism", "snapshot", "checkpoint")
SHAPES_MAX = 12  # parameters that are listed one by one
TEXT_MAX = 160
SETTINGS_BYTES_MAX = 4000  # for all settings of a worker. Its node reports them again whenever something changes there.


def job_identity(config: Config, data_identity: str, training: Mapping[str, str]) -> dict[str, str]:
    """Return everything that affects the result of a job, by name; the most useful names come first."""
    return {DATA: data_identity} | config_identity(config) | command_identity(os.environ) | dict(training)


def readable_settings(identity: Mapping[str, str]) -> dict[str, str]:
    """Return as many of the fingerprint's settings as fit in a report, for the message to a refused worker.

    `identity` contains all settings that must be equal on the workers of a job. Long values are shortened.
    """
    shown = dict[str, str]()
    bytes_left = SETTINGS_BYTES_MAX
    for name, value in identity.items():
        text = value if len(value) <= TEXT_MAX else f"{value[: TEXT_MAX // 2]}... ({digest_of(value)})"
        bytes_left -= len(name.encode()) + len(text.encode())
        if bytes_left < 0:
            return shown | {CUT: ""}
        shown[name] = text
    return shown


def config_identity(config: Config) -> dict[str, str]:
    """Return the settings that must be equal on all workers and are not defaults, by dotted key.

    Paths of data are left out, as data is compared by content.
    """
    default = Config().model_dump(mode="json")
    values = config.model_dump(mode="json")
    for task in (values["data"], *values["data"]["switches"]):
        for part in [task] * (task["source"] in FILE_SOURCES) + task.get("blend", []):
            part["path"] = ""
    values["data"]["tokenizer"] = ""
    values["data"]["held_out_path"] = os.path.basename(config.data.held_out_path)
    backend = resolve(
        config.elasticity.collectives, choose(config.training.device, 0)
    )  # members agree on when to use it
    recheck = config.elasticity.model_dump(include={"recheck"}, exclude_defaults=True)  # it must be equal, too
    return (
        {f"elasticity.{key}": json.dumps(value) for key, value in recheck.items()}
        | ({} if backend is Collectives.LINKS else {"elasticity.collectives": json.dumps(backend)})
        | {
            f"{section}.{key}": json.dumps(value)
            for section in SHARED_SECTIONS
            for key, value in values[section].items()
            if value != default[section][key]
            and (section, key) != ("training", "device")  # only the kind of device matters
        }
    )


def shapes_identity(shapes: Mapping[str, tuple[int, ...]]) -> dict[str, str]:
    """Return the model's part of the job's fingerprint: its first parameters' shapes, and a digest of all shapes."""
    first = {f"parameter {name}": str(shape) for name, shape in list(shapes.items())[:SHAPES_MAX]}
    return first | {PARAMETERS: f"{len(shapes)} ({digest_of([[name, shape] for name, shape in shapes.items()])})"}


def versions(device: str = "cpu") -> dict[str, str]:
    """Return the versions of torch and Python, and the kind of device; all affect numerical results."""
    python = ".".join(platform.python_version_tuple()[:2])
    return {"torch": torch.__version__, "python": python, DEVICE: device}


def cpu_limits(config: Config) -> dict[str, str]:
    """Return the capabilities that this CPU lacks and the config may need; its results would differ from others'."""
    keeps_denormals = config.training.denormals is Denormals.KEEP
    return {} if keeps_denormals or can_flush() else {DENORMALS: "kept"}


def digest_of(value: object) -> str:
    return _short_digest(json.dumps(value, sort_keys=True).encode())


OPTION_TEXT_MAX = 200  # maximum length of a text; a longer one is cut, and a digest is added


def option_texts(optimizer: torch.optim.Optimizer) -> dict[str, str]:
    """Return an optimizer's class, attributes and group options as texts, by dotted key.

    Call this before the optimizer's first step.
    """
    kind = type(optimizer)
    texts = {"optimizer.class": f"{kind.__module__}.{kind.__qualname__}"}
    standard_attributes = vars(Optimizer([torch.zeros(1)], {}))
    for name, value in vars(optimizer).items():
        if name not in standard_attributes and not name.startswith("_"):
            texts[f"optimizer.{name}"] = text_of(value)
    for index, group in enumerate(optimizer.param_groups):
        texts |= {
            f"optimizer.groups.{index}.{name}": text_of(value)
            for name, value in group.items()
            if name not in ("params", DENORMALS_MARK)
        }
    return texts


def text_of(value: object) -> str:
    """Return a value as text, without anything that depends on the process, such as memory addresses."""
    text = _text(value)
    if len(text) <= OPTION_TEXT_MAX:
        return text
    return f"{text[: OPTION_TEXT_MAX // 2]}... (sha256 {_short_digest(text.encode())})"


def _text(value: Any) -> str:
    """Return a value as text that is equal in all processes; functions and unknown objects give only a name."""
    if isinstance(value, float):
        return f"{value:.12g}"  # a schedule may differ in the last place from one processor to another
    if value is None or isinstance(value, bool | int | str):
        return str(value)
    if isinstance(value, torch.Tensor):
        return _text(value.tolist())
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{key}: {_text(item)}" for key, item in value.items()) + "}"
    if isinstance(value, Sequence):
        return "(" + ", ".join(map(_text, value)) + ")"
    if isinstance(value, set | frozenset):
        return "{" + ", ".join(sorted(map(_text, value))) + "}"
    if isinstance(value, partial):
        return f"{_text(value.func)}{_text(value.args)}{_text(value.keywords)}"
    if isinstance(value, Callable) and hasattr(value, "__qualname__"):
        return f"{value.__module__}.{value.__qualname__}"
    return f"{type(value).__module__}.{type(value).__qualname__}"
