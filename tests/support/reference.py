"""Pages of the manual that are generated from the code; to update them, run `python -m support.reference` in tests/."""

import argparse
import ast
import inspect
import textwrap
import types
from enum import Enum
from itertools import pairwise
from pathlib import Path
from typing import Annotated, Any, Literal, get_args, get_origin
from unittest import mock

from pydantic import BaseModel
from pydantic.fields import FieldInfo
from pydantic_core import PydanticUndefined
from support.api_reference import api_page

from elaswave.base.patches import declared_patches
from elaswave.base.releases import TESTED
from elaswave.cli.arguments import Parser
from elaswave.cli.main import COMMANDS, module_of
from elaswave.config import Config
from elaswave.faults.fault import KINDS, Fault
from elaswave.run.event_fields import EVENT_CLASSES
from elaswave.run.events import Kind

DOCS = Path(__file__).parents[2] / "docs"
NAMES = {int: "number", float: "number", str: "text", bool: "`true`, `false`"}
BOUNDS = {"ge": "from {}", "gt": "above {}", "le": "to {}", "lt": "below {}"}
HEAD = """# Settings

A config is a TOML file with the sections below; missing settings have their defaults. Any setting can also be given on
the command line, as `--section.key value`; it overrides the file and the script:

```
elaswave run --checkpoint.every_steps 50 train.py                    # before the script's name
elaswave launch configs/train/gpt_tiny.toml --workers 4 --checkpoint.every_steps 50
ELASWAVE_SETTINGS="--checkpoint.every_steps 50" torchrun ... train.py
```

A script passes a config of its own to `elaswave.join`:

```python
job = ew.join(ew.load_config("job.toml", ["--checkpoint.every_steps=50"]))
```

Spares are started before the script, so its config can't set their number: use `elaswave run --spares 2`, or
`--rdzv-conf=spares=2` with torchrun.

Invalid settings are refused before anything starts; the error has the key, the value and the remedy.
[`configs/`](../configs/README.md) has examples.
"""


SCENARIOS_HEAD = """# Scenarios

A scenario is a TOML file with a list of faults, for the option `--faults` of `elaswave launch` and `elaswave run`, and
for `elaswave inject` ([fault injection](faults.md)). [`configs/faults/`](../configs/README.md) has one of every kind.

```toml
[[fault]]
what = "slow"
ranks = [3]
step = 40
factor = 2.5
```

With a `phase`, the victim causes the fault itself, exactly at that point. Without one, another process causes it as
soon as the step before `step` is committed. Phases are the parts of a step (`forward`, `backward`, `reduce`, `vote`,
`step`, `gather`, `commit`, `snapshot`) and those of a recovery (`detect`, `agree`, `plan`, `relink`, `restore`,
`migrate`, `resume`).

## All faults
"""


EVENTS_HEAD = """# Events

Every process of a job writes its events to its own file, `runs/NAME/events/*.jsonl`, with one JSON object per line.
`report`, `top`, `check` and `serve` read only these files, and callbacks (`run.callbacks`) get the same objects.

Each event has `t` (wall-clock seconds) and `kind`; those of workers also have `rank`, `worker_id` and `pid`. Fields in
italics are optional. Readers should ignore unknown kinds and fields: later releases may add some.
"""


def settings_page() -> str:
    """Every section of the settings with its keys."""
    parts = [HEAD]
    for name, field in Config.model_fields.items():
        section = field.annotation
        parts.append(f"## [{name}]\n\n{inspect.cleandoc(section.__doc__)}\n\n{_table(section)}")
    return "\n".join(parts)


def _table(section: type[BaseModel], keys: list[str] | None = None) -> str:
    told = {key: text for base in reversed(section.__mro__[:-2]) for key, text in _sentences(base).items()}
    rows = ["| key | takes | default | |", "|---|---|---|---|"]
    for key in section.model_fields if keys is None else keys:
        field = section.model_fields[key]
        rows.append(f"| `{key}` | {_takes(field)} | {_default(field)} | {told[key]} |")
    return "\n".join(rows) + "\n"


def _sentences(section: type) -> dict[str, str]:
    """The description below each field in the source, in one line."""
    body = ast.parse(textwrap.dedent(inspect.getsource(section))).body[0].body
    found = {}
    for field, below in pairwise(body):
        if isinstance(field, ast.AnnAssign) and isinstance(below, ast.Expr):
            found[field.target.id] = " ".join(below.value.value.split()).replace("|", "\\|")
    return found


def _default(field: FieldInfo) -> str:
    if field.default is PydanticUndefined:
        return ""
    value = field.default.value if isinstance(field.default, Enum) else field.default
    if value in ("", (), {}) or value is None:
        return ""
    if isinstance(value, BaseModel):
        return "see there"
    return f"`{str(value).lower() if isinstance(value, bool) else value}`"


def _takes(field: FieldInfo) -> str:
    bounds = [
        told.format(f"{getattr(one, name):,}")
        for one in field.metadata
        for name, told in BOUNDS.items()
        if getattr(one, name, None) is not None
    ]
    return " ".join([_kind(field.annotation), *bounds])


def _kind(kind: Any) -> str:
    if get_origin(kind) is Annotated:
        return _kind(get_args(kind)[0])
    if isinstance(kind, type) and issubclass(kind, Enum):
        return ", ".join(f"`{one.value}`" for one in kind)
    if get_origin(kind) is Literal:
        return ", ".join(f"`{one}`" for one in get_args(kind))
    if get_origin(kind) in (tuple, list):
        return "list"
    if get_origin(kind) is types.UnionType and types.NoneType in get_args(kind):
        return _kind(get_args(kind)[0])
    if get_origin(kind) in (dict, types.UnionType) or kind not in NAMES:
        return "table"
    return NAMES[kind]


def scenarios_page() -> str:
    """Every kind of fault with its keys."""
    parts = [SCENARIOS_HEAD, _table(Fault)]
    for name, kind in KINDS.items():
        keys = kind.own_keys()
        parts.append(f"## {name}\n\n{inspect.cleandoc(kind.__doc__)}\n" + ("\n" + _table(kind, keys) if keys else ""))
    return "\n".join(parts)


def events_page() -> str:
    """Every kind of event with its fields."""
    parts = [EVENTS_HEAD]
    for kind in Kind:
        fields = EVENT_CLASSES[kind]
        told = _sentences(fields)
        rows = [
            f"| {f'`{name}`' if name in fields.__required_keys__ else f'*{name}*'} | {told.get(name, '')} |"
            for name in fields.__annotations__
        ]
        parts.append(
            f"## {kind}\n\n{inspect.cleandoc(fields.__doc__)}\n\n| field | |\n|---|---|\n" + "\n".join(rows) + "\n"
        )
    return "\n".join(parts)


COMMANDS_HEAD = """# Commands

Each command prints its part with `--help`. With wrong arguments, a command ends with status 2 before anything starts.
"""


class _Found(Exception):
    """Carries the parser of a command out of it."""


def commands_page() -> str:
    """Every command with its arguments."""
    parts = [COMMANDS_HEAD]
    for name in COMMANDS:
        parser = _parser_of(name)
        rows = [
            f"| `{_shown(action)}` | {(action.help or '') % {'default': action.default}} |"
            for action in parser._actions
            if not isinstance(action, argparse._HelpAction) and action.help != argparse.SUPPRESS
        ]
        table = "| argument | |\n|---|---|\n" + "\n".join(row.replace("| |", "|  |") for row in rows)
        more = f"\n\n```\n{parser.epilog.strip()}\n```" if parser.epilog else ""
        parts.append(f"## {name}\n\n{parser.description}\n\n{table}{more}\n")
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

ElasWave finds a script's state by itself, and makes frameworks elastic without edits. For that it replaces some
functions of other libraries, and looks into running code. This page lists all of it. It is generated from the
declarations in the code, and a test fails for a patch that has none.

A patch is applied only in processes that need it. If a release lacks one of its targets, one error names the release
to install. `elaswave doctor` checks all patches, and warns of releases that they were not tested with.

`import elaswave` changes nothing in torch outside of a worker. It only sets two variables unless they are set,
`CUBLAS_WORKSPACE_CONFIG` and `FLASH_ATTENTION_DETERMINISTIC`, as kernels read them once. torchrun with another backend
doesn't import it at all.

## One switch

```
elaswave run --elasticity.script_state=explicit train.py
```

The state of the job is then what `job.keep` got, or what the Trainer and Lightning's `Trainer` keep. No frame of the
script is read or written, nothing is traced, and no step is replayed. A job with failures is still bitwise identical to
one without, if the script follows these rules:

- Give `job.keep` all that changes from step to step and matters: counters in a dict, averages, random generators.
  A batch that is computed again changes other variables twice.
- Write the loop inside `with ew.join() as job:`.
- Loops of Accelerate and Fabric can't go on after a failure. If they are unedited, all processes start again.

Generators that only the script's variables hold get other numbers than without the switch, so keep the setting when
you resume.

## All patches
"""


def patches_page() -> str:
    parts = [PATCHES_HEAD]
    for path, patch in declared_patches():
        rows = {
            "in": f"`elaswave/{path}`",
            "replaces": ", ".join(f"`{target.replace(':', '.')}`" for target in patch.replaces),
            "relies on": ", ".join(f"`{target.replace(':', '.')}`" for target in patch.reads),
            "tested with": f"{patch.package.replace('python', 'Python')} {TESTED[patch.tested]}",
            "switch": patch.switch,
        }
        items = "".join(f"- **{name}** {text}\n" for name, text in rows.items() if text)
        parts.append(f"### {patch.name}\n\n{patch.reason}\n\n{items}")
    return "\n".join(parts)


PAGES = {
    "api.md": api_page,
    "commands.md": commands_page,
    "events.md": events_page,
    "patches.md": patches_page,
    "scenarios.md": scenarios_page,
    "settings.md": settings_page,
}

if __name__ == "__main__":
    for name, page in PAGES.items():
        (DOCS / name).write_text(page())
