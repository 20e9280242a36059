"""Pages of the manual that are generated from the code; to update them, run `python -m support.reference` in tests/."""

import argparse
import ast
import inspect
import re
import textwrap
import types
from collections import defaultdict
from collections.abc import Iterable
from enum import Enum
from itertools import pairwise
from pathlib import Path
from typing import Annotated, Any, Literal, get_args, get_origin
from unittest import mock

from pydantic import BaseModel
from pydantic.fields import FieldInfo
from pydantic_core import PydanticUndefined
from support.api_reference import api_page
from support.diagrams import DIAGRAMS

from elaswave.base.patches import declared_patches
from elaswave.cli.arguments import Parser
from elaswave.cli.main import COMMANDS, module_of
from elaswave.config import Config, given
from elaswave.faults.fault import KINDS, Fault
from elaswave.faults.spot_trace import TraceReplay
from elaswave.launch.agent import torchrun_flags
from elaswave.run.event_fields import EVENT_CLASSES
from elaswave.run.events import Kind

DOCS = Path(__file__).parents[2] / "docs"
CHOICES_MAX = 10  # more are the kinds of events, which have a page of their own
HEAD = """# Settings

A config is a TOML file with the sections below; [configs/](../configs/README.md) has examples. A script loads one with
[`ew.load_config`](api.md#ewload_config). Settings on the command line override the file and the script:

```
elaswave run --checkpoint.every_steps 50 train.py                    # before the script's name
ELASWAVE_SETTINGS="--checkpoint.every_steps 50" torchrun ... train.py
```

Defaults are in brackets, unless they are empty. An invalid value is refused before anything starts. Standbys start
before the script, so its config can't set their number: use `elaswave run --spares 2`, or
`--rdzv-conf=spares=2` with torchrun.
"""


SCENARIOS_HEAD = """# Scenarios

These are the keys of a [scenario](faults.md#write-a-scenario), with their defaults in brackets. With a `phase`, the
victim causes the fault itself, exactly at that point. Without one, the launcher causes it once the step before `step`
is committed.

Phases are the parts of a step (`forward`, `backward`, `reduce`, `vote`, `step`, `gather`, `commit`, `snapshot`) and
those of a recovery (`detect`, `agree`, `plan`, `relink`, `restore`, `migrate`, `resume`). A pipeline has them all. Your
own loop and a framework's lack `vote`, `step`, `gather` and `resume`, and DeepSpeed's engine lacks `step`, `gather` and
`migrate`.

## All faults
"""


EVENTS_HEAD = """# Events

Every process writes one JSON object per line to its own file in `runs/NAME/events/`. `report`, `top`, `check` and
`serve` read only these files; `run.callbacks` get the same objects.

Each event has `t` (wall-clock seconds) and `kind`; those of workers also have `rank`, `worker_id` and `pid`. In events
about the job as a whole, `step` is the last committed step. Fields in italics are optional. Ignore unknown kinds and
fields: later releases may add some.
"""


def settings_page() -> str:
    """Every section of the settings with its keys; then torchrun's options, and the environment variables."""
    parts = [HEAD]
    for name, field in Config.model_fields.items():
        section = field.annotation
        parts.append(f"## [{name}]\n\n{inspect.cleandoc(section.__doc__)}\n\n{_keys(section)}")
    parts += ["".join(module.__doc__.partition("## ")[1:]) for module in (torchrun_flags, given)]
    return re.sub(r"docs/(\w+\.md)(#[\w-]+)?", r"[\1](\1\2)", "\n".join(parts))


def _keys(section: type[BaseModel], keys: list[str] | None = None) -> str:
    """A list of the keys, each with its default and its description."""
    told = {key: text for base in reversed(section.__mro__[:-2]) for key, text in _sentences(base).items()}
    fields = {key: section.model_fields[key] for key in (section.model_fields if keys is None else keys)}
    return _list(f"`{key}`{_default(field)}: {told[key]}{_unnamed(field, told[key])}" for key, field in fields.items())


def _sentences(section: type) -> dict[str, str]:
    """The description below each field in the source, in one line."""
    body = ast.parse(textwrap.dedent(inspect.getsource(section))).body[0].body
    found = {}
    for field, below in pairwise(body):
        if isinstance(field, ast.AnnAssign) and isinstance(below, ast.Expr):
            found[field.target.id] = " ".join(below.value.value.split())
    return found


def _list(items: Iterable[str]) -> str:
    return "".join(f"- {item}\n" for item in items)


def _default(field: FieldInfo) -> str:
    """The default in brackets; nothing if it is empty."""
    value = field.default.value if isinstance(field.default, Enum) else field.default
    if value in (PydanticUndefined, None, "", (), {}):
        return ""
    return f" (`{str(value).lower() if isinstance(value, bool) else value}`)"


def _unnamed(field: FieldInfo, description: str) -> str:
    """A sentence with the choices, if the description doesn't name them all."""
    choices = [f"`{choice}`" for choice in _choices(field.annotation) if choice]
    is_needed = len(choices) <= CHOICES_MAX and not all(choice in description for choice in choices)
    return f" One of {', '.join(choices)}." if is_needed else ""


def _choices(kind: Any) -> list[str]:
    if isinstance(kind, type) and issubclass(kind, Enum):
        return [member.value for member in kind]
    if get_origin(kind) is Literal:
        return list(get_args(kind))
    return _choices(get_args(kind)[0]) if get_origin(kind) in (Annotated, types.UnionType) else []


def scenarios_page() -> str:
    """Every kind of fault with its keys."""
    parts = [SCENARIOS_HEAD, _keys(Fault)]
    for name, kind in KINDS.items():
        keys = kind.own_keys()
        parts.append(f"## {name}\n\n{inspect.cleandoc(kind.__doc__)}\n" + ("\n" + _keys(kind, keys) if keys else ""))
    parts.append(f"## [trace]\n\n{inspect.cleandoc(TraceReplay.__doc__)}\n\n{_keys(TraceReplay)}")
    return "\n".join(parts)


def events_page() -> str:
    """Every kind of event with its fields."""
    parts = [EVENTS_HEAD]
    for kind in Kind:
        fields = EVENT_CLASSES[kind]
        told = _sentences(fields)
        shown = {
            name: f"`{name}`" if name in fields.__required_keys__ else f"*{name}*" for name in fields.__annotations__
        }
        plain = ", ".join(text for name, text in shown.items() if name not in told)
        items = [plain] * bool(plain) + [f"{text}: {told[name]}" for name, text in shown.items() if name in told]
        parts.append(f"## {kind}\n\n{inspect.cleandoc(fields.__doc__)}\n\n{_list(items)}")
    return "\n".join(parts)


COMMANDS_HEAD = """# Commands

This is what `--help` prints, but an option that several commands have is described at the first of them. With wrong
arguments, a command exits with status 2 before anything starts.
"""


class _Found(Exception):
    """Carries the parser of a command out of it."""


def commands_page() -> str:
    """Every command with its arguments."""
    parts = [COMMANDS_HEAD]
    described: set[tuple[str, str]] = set()
    for name in COMMANDS:
        parser = _parser_of(name)
        options = [
            (f"`{_shown(action)}`", (action.help or "") % {"default": action.default})
            for action in parser._actions
            if not isinstance(action, argparse._HelpAction) and action.help != argparse.SUPPRESS
        ]
        rows = [f"{option}: {text}" for option, text in options if (option, text) not in described]
        if repeated := [option for option, text in options if (option, text) in described]:
            rows.append(f"{', '.join(repeated)}: as above")
        described.update(options)
        epilog = f"\n```\n{parser.epilog.strip()}\n```\n" if parser.epilog else ""
        parts.append(f"## {name}\n\n{parser.description}\n\n{_list(rows)}{epilog}")
    return "\n".join(parts)


def _parser_of(name: str) -> argparse.ArgumentParser:
    def stop(parser: argparse.ArgumentParser, *_: object) -> None:
        raise _Found(parser)

    with (
        mock.patch.object(Parser, "parse_known_args", stop),
        mock.patch.object(argparse.ArgumentParser, "parse_known_args", stop),
    ):
        try:
            module_of(name).run([])
        except _Found as found:
            return found.args[0]
    raise AssertionError(f"{name} has no parser")


def _shown(action: argparse.Action) -> str:
    """An option as it is typed."""
    value = action.metavar or ("" if action.nargs == 0 else action.dest.upper())
    return f"{action.option_strings[-1]} {value}".strip() if action.option_strings else str(value)


PATCHES_HEAD = """# Patches

To find a script's state, and to make frameworks elastic without edits, ElasWave replaces some functions of other
libraries and inspects running code. A patch is applied only in processes that need it, and `elaswave doctor` checks
them all. If a release lacks a private name that one relies on, an unedited script
[falls back](compatibility.md#other-releases).

Outside of a worker, `import elaswave` changes nothing in torch. It only sets a default for `CUBLAS_WORKSPACE_CONFIG`.

## One switch

```
elaswave run --elasticity.script_state=explicit train.py
```

The state of the job is then what `job.keep` got, or what the Trainer and Lightning's `Trainer` keep. No frame of the
script is read or written, nothing is traced, and no step is replayed. A job with failures is still bitwise identical to
one without, if the script follows these rules:

- Give `job.keep` all that changes from step to step and matters: counters in a dict, averages, random generators.
  A batch that is computed again changes other variables twice.
- Write the loop inside `with ew.join() as job:`. Loops of Accelerate and Fabric restart after a failure.
- Keep the setting when you resume, because it changes the numbers of the script's own generators.

## What is patched

Each link leads to a patch's declaration, which has its reason, the names that it replaces or reads, and how to turn it
off.
"""


def patches_page() -> str:
    """The names of the patches, by the library that they depend on."""
    by_package = defaultdict(list)
    for path, patch in declared_patches():
        by_package[patch.package].append(f"[{patch.name}](../elaswave/{path})")
    lines = (f"**{package}**: {', '.join(links)}" for package, links in by_package.items())
    return f"{PATCHES_HEAD}\n{_list(lines)}"


PAGES = {
    "api.md": api_page,
    "commands.md": commands_page,
    "events.md": events_page,
    "patches.md": patches_page,
    "scenarios.md": scenarios_page,
    "settings.md": settings_page,
    **DIAGRAMS,
}

if __name__ == "__main__":
    for name, page in PAGES.items():
        (DOCS / name).write_text(page())
