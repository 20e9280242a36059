"""The public surface of an elaswave checkout, as one JSON object.

    .venv/bin/python tests/compat/surface.py > surface.json           # about a minute: runs two small jobs
    .venv/bin/python tests/compat/surface.py --static > surface.json  # seconds: starts nothing

Needs the environment's own Python and no network. Modules are taken from the current folder if `elaswave/` is there.
Compare two of them with compare.py.
"""

import argparse
import contextlib
import importlib
import inspect
import io
import json
import os
import pkgutil
import re
import socket
import subprocess
import sys
import tempfile
import time
import tomllib
import urllib.request
from importlib import metadata
from pathlib import Path

ROOT = Path.cwd()
COMMAND = str(Path(sys.executable).parent / "elaswave")
if (ROOT / "elaswave" / "__init__.py").is_file():
    sys.path.insert(0, str(ROOT))
for variable in [name for name in os.environ if name.startswith("ELASWAVE_")]:  # some change defaults of options
    del os.environ[variable]

from pydantic import BaseModel  # noqa: E402

MANUAL = ("README.md", "docs", "launch", "docker", "configs", "examples")
IMPORTED = {  # what the manual tells a script to import beside the names of the package itself
    "elaswave.integrations.transformers": ["Trainer", "Seq2SeqTrainer", "Elastic"],
    "elaswave.integrations.accelerate": ["Accelerator"],
    "elaswave.integrations.deepspeed.elastic": ["join"],
    "elaswave.integrations.deepspeed.pipeline": ["Pipeline"],
}
HANDED_OUT = {
    "Job": "keep",
    "Step": "weigh",
    "Evaluation": "collect",
    "Attempt": "loss",
    "ModelHandle": "forward_backward",
    "OptimizerHandle": "lr",
}
"""Classes that a script gets and never makes, each with a member by which to know it, wherever it stands."""
SPECIAL = ("__enter__", "__exit__", "__iter__", "__getitem__")


def manual():
    """All text that tells people how to use this."""
    return "".join(
        p.read_text()
        for place in MANUAL
        for p in ([ROOT / place] if (ROOT / place).is_file() else (ROOT / place).rglob("*"))
        if p.is_file() and p.suffix in (".md", ".py", ".toml", ".yaml", ".sbatch", ".sh", "")
    )


def promised():
    """The manual, and the members that were promised before, also if it doesn't name them any more."""
    before = json.loads(Path(__file__).with_name("static.json").read_text())["python"]
    return manual() + "".join(f" .{name} " for one in before.values() for name in one.get("members", ()))


def handed_out(name):
    """The class of this name that has the member by which to know it."""

    def found():
        for key, module in list(sys.modules.items()):
            if key.startswith("elaswave"):
                for thing in list(vars(module).values()):
                    if isinstance(thing, type) and thing.__name__ == name and hasattr(thing, HANDED_OUT[name]):
                        return thing
        return None

    if not found():
        import elaswave

        for one in pkgutil.walk_packages(elaswave.__path__, "elaswave."):
            if not re.search(r"\.(lab|integrations|cli)\b|__main__", one.name):
                with contextlib.suppress(Exception):
                    importlib.import_module(one.name)
    return found()


def parameters(thing):
    """Each parameter as name, kind, default; None where Python cannot tell."""
    try:
        signature = inspect.signature(thing)  # noqa: TID251
    except TypeError, ValueError:
        return None
    found = []
    for one in signature.parameters.values():
        default = None if one.default is inspect.Parameter.empty else repr(one.default)
        if default and " at 0x" in default:
            default = "<object>"
        elif hasattr(one.default, "model_dump"):  # a section, whose defaults are compared one by one
            default = f"{type(one.default).__name__}()"
        found.append(
            {
                "name": one.name,
                "kind": one.kind.name.lower(),
                "default": default,
                "required": one.default is inspect.Parameter.empty and "VAR_" not in one.kind.name,
            }
        )
    return found


def member(owner, name):
    raw = inspect.getattr_static(owner, name)
    if isinstance(raw, property) or type(raw).__name__ == "cached_property":
        return {"kind": "property"}
    thing = getattr(owner, name)
    return {"kind": "method", "parameters": parameters(thing)} if callable(thing) else {"kind": "value"}


def describe(thing, promise=""):
    """What a caller relies on; with the manual's text, only the members that it names."""
    if isinstance(thing, type):
        members = {}
        if not issubclass(thing, BaseModel):  # fields of a config are in the part `config`
            for name in (*SPECIAL, *(n for n in dir(thing) if not n.startswith("_"))):
                owner = next((c for c in thing.__mro__ if name in vars(c)), None)
                told = not promise or name in SPECIAL or re.search(rf"[.`]{name}\b", promise)
                if owner is not None and owner.__module__.startswith("elaswave") and told:
                    members[name] = member(thing, name)
        bases = [
            c.__name__
            for c in thing.__mro__[1:]
            if (c is not object and not c.__module__.startswith("elaswave.")) or issubclass(c, Exception)
        ]
        made = None if thing.__name__ in HANDED_OUT else parameters(thing)
        return {"kind": "class", "parameters": made, "bases": [b for b in bases if b != "object"], "members": members}
    if callable(thing):
        return {"kind": "function", "parameters": parameters(thing)}
    return {"kind": "value", "type": type(thing).__name__}


def python_surface(promise=""):
    import elaswave

    names = {f"elaswave.{name}": describe(getattr(elaswave, name), promise) for name in elaswave.__all__}
    for name in HANDED_OUT:
        if thing := handed_out(name):
            names[name] = describe(thing, promise)
    for module, those in IMPORTED.items():
        for name in those:
            try:
                names[f"{module}.{name}"] = describe(getattr(importlib.import_module(module), name), promise)
                if isinstance(
                    getattr(importlib.import_module(module), name), type
                ):  # a framework's class: its own members
                    names[f"{module}.{name}"]["members"] = {}
            except (ImportError, AttributeError) as error:
                names[f"{module}.{name}"] = {"kind": "unavailable", "why": f"{type(error).__name__}: {error}"[:200]}
    import elaswave.errors as errors

    for name, thing in vars(errors).items():
        if isinstance(thing, type) and issubclass(thing, errors.ElasWaveError):
            names.setdefault(f"elaswave.errors.{name}", describe(thing, promise) | {"members": {}})
    return names


def config_surface():
    """Dotted key -> default and everything that says which values are allowed (pydantic's JSON schema, resolved)."""
    import elaswave

    schema = elaswave.Config.model_json_schema()
    definitions, keys = schema.get("$defs", {}), {}
    defaults = elaswave.load_config(None).model_dump(mode="json")

    def resolve(node):
        while "$ref" in node or (len(node.get("allOf", ())) == 1):
            node = definitions[node["$ref"].rpartition("/")[2]] if "$ref" in node else node["allOf"][0]
        return node

    def rules(node):
        node = resolve(node)
        kept = {
            k: v
            for k, v in node.items()
            if k
            in (
                "type",
                "enum",
                "const",
                "minimum",
                "maximum",
                "exclusiveMinimum",
                "exclusiveMaximum",
                "minLength",
                "maxLength",
                "pattern",
                "minItems",
                "maxItems",
            )
        }
        for k in ("anyOf", "oneOf"):
            if k in node:
                kept["anyOf"] = [rules(one) for one in node[k]]
        if "items" in node:
            inside = resolve(node["items"])
            kept["items"] = (
                {n: rules(p) | {"required": n in inside.get("required", ())} for n, p in inside["properties"].items()}
                if "properties" in inside
                else rules(inside)
            )
        return kept

    for section, node in schema["properties"].items():
        for key, one in resolve(node).get("properties", {}).items():
            keys[f"{section}.{key}"] = {"default": defaults[section][key], "rules": rules(one)}
    return keys


def names_surface():
    """Things that a config may name: give something unknown, and read in the refusal what would have been known."""
    import elaswave

    def known(call):
        try:
            call()
        except elaswave.ElasWaveError as error:
            text = str(error).partition(": ")[2].removeprefix("use one of ")
            quoted = re.findall(r"'([^']+)'", text)
            return sorted(
                quoted
                or [
                    one.strip()
                    for one in re.split(r", or | or |, ", text)
                    if one.strip() and "package.module" not in one
                ]
            )
        return None

    found = {}
    for key in ("data.source", "planner.policy", "dvfs.backend", "optimizer.schedule", "training.numerics"):
        found[key] = known(lambda key=key: elaswave.load_config(None, [f"--{key}=no-such-thing"]))
    with contextlib.suppress(ImportError, AttributeError):
        from elaswave.engines.pipeline.models.build import KNOWN

        found["model.name"] = sorted(KNOWN)
    with contextlib.suppress(ImportError, AttributeError):
        from elaswave.engines.pipeline.optimizer.makers import OPTIMIZERS

        found["optimizer.name"] = sorted({"adamw", *OPTIMIZERS})
    with contextlib.suppress(ImportError, AttributeError):
        from elaswave.faults.scenario import Fault

        schema = Fault.model_json_schema()
        found["[[fault]] keys"] = sorted(schema["properties"])
        for key, node in schema["properties"].items():
            for one in (node, *node.get("anyOf", ()), *node.get("allOf", ())):
                if "$ref" in one:
                    one = schema["$defs"][one["$ref"].rpartition("/")[2]]
                if "enum" in one:
                    found[f"[[fault]] {key}"] = sorted(one["enum"])
    return found


class Caught(BaseException):
    """Carries a parser out of a command before it does anything."""


def parser_of(call):
    """The parser that a command makes, without running the command."""
    real = argparse.ArgumentParser.parse_known_args

    def catch(self, *rest, **more):
        raise Caught(self)

    argparse.ArgumentParser.parse_known_args = catch
    try:
        with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()):
            call()
    except Caught as caught:
        return caught.args[0]
    except BaseException:
        return None
    finally:
        argparse.ArgumentParser.parse_known_args = real
    return None


def options(parser):
    if parser is None:
        return None
    found = {}
    for action in parser._actions:
        if isinstance(action, argparse._HelpAction):
            continue
        name = "/".join(action.option_strings) or f"<{action.metavar or action.dest}>"
        position = None if action.option_strings else len([1 for n in found if n.startswith("<")])
        default = (
            action.default if isinstance(action.default, (str, int, float, bool, type(None))) else str(action.default)
        )
        found[name] = {
            "required": bool(action.required),
            "takes": str(action.nargs) if action.nargs is not None else "1",
            "choices": sorted(map(str, action.choices)) if action.choices else None,
            "default": default,
            "position": position,
        }
    return found


def entry():
    """The function behind the command `elaswave`."""
    module, _, name = next(
        e.value for e in metadata.entry_points(group="console_scripts") if e.name == "elaswave"
    ).partition(":")
    return getattr(importlib.import_module(module), name)


def cli_surface():
    run, text, commands = entry(), io.StringIO(), {}
    with contextlib.redirect_stdout(text), contextlib.suppress(SystemExit):
        run(["--help"])
    for name in re.findall(r"^  ([a-z]+)  +\S", text.getvalue(), re.M):
        commands[name] = options(parser_of(lambda name=name: run([name])))
    return commands


def environment_surface():
    """ELASWAVE_* -> whether users are told of it; others belong to the package's own processes."""
    import elaswave

    package, told = Path(elaswave.__file__).parent, manual()
    used = "".join(p.read_text() for p in package.rglob("*.py"))
    names = set(re.findall(r"\bELASWAVE_[A-Z][A-Z_]*[A-Z]\b", used + told))
    return {name: "documented" if re.search(rf"\b{name}\b", told) else "internal" for name in sorted(names)}


def events_surface():
    from elaswave.run import events

    return {"kinds": sorted(map(str, events.Kind)), "phases": [str(p) for p in events.Phase]}


def shape(value, depth=0):
    """Plain values as their types: keys of objects, the union of a list's items."""
    if isinstance(value, dict):
        if value and all(re.fullmatch(r"\d+", k) for k in value):
            return {"{number}": merge([shape(v, depth + 1) for v in value.values()])}
        return {k: shape(v, depth + 1) for k, v in value.items()}
    if isinstance(value, list):
        return [merge([shape(v, depth + 1) for v in value])] if value else []
    return {bool: "bool", int: "number", float: "number", str: "text", type(None): "null"}[type(value)]


def merge(shapes):
    if not shapes:
        return None
    if all(isinstance(s, dict) for s in shapes):
        return {k: merge([s[k] for s in shapes if k in s]) for s in shapes for k in s}
    if all(isinstance(s, list) for s in shapes):
        inner = [s[0] for s in shapes if s]
        return [merge(inner)] if inner else []
    texts = sorted({s for s in shapes if isinstance(s, str)} - {"null"})
    solid = [s for s in shapes if not isinstance(s, str)]
    return solid[0] if solid else "|".join(texts) or "null"


def plain(name):
    """A name of a file without what differs from run to run."""
    return re.sub(r"\d+", "{n}", re.sub(r"[0-9a-f]{12}", "{id}", name))


CONFIG = """
[model]
name = "gpt"
layers = 1
width = 16
heads = 2
sequence_length = 16
[data]
source = "text"
path = "words.txt"
[training]
steps = 12
train_batch_size = 8
micro_batch_size = 2
[elasticity]
min_workers = 1
spares = 1
[checkpoint]
every_steps = 6
[run]
name = "surface"
"""
FAULT = '[[fault]]\nwhat = "kill"\nranks = [1]\nstep = 5\n'


def run_surface():
    """What two workers, a kill and a checkpoint leave behind."""
    with tempfile.TemporaryDirectory(prefix="surface-") as place:
        here = Path(place)
        (here / "words.txt").write_text("the quick brown fox jumps over the lazy dog\n" * 200)
        (here / "job.toml").write_text(CONFIG)
        (here / "kill.toml").write_text(FAULT)
        environment = {k: v for k, v in os.environ.items() if not k.startswith("ELASWAVE_")}
        environment["PYTHONPATH"] = os.pathsep.join(
            filter(None, [sys.path[0] if sys.path[0] == str(ROOT) else "", environment.get("PYTHONPATH", "")])
        )
        done = subprocess.run(
            [COMMAND, "launch", "job.toml", "--workers", "2", "--faults", "kill.toml"],
            cwd=here,
            env=environment,
            capture_output=True,
            text=True,
            timeout=300,
        )
        if done.returncode:
            raise SystemExit(
                f"the small job failed with {done.returncode}:\n{done.stdout[-2000:]}\n{done.stderr[-2000:]}"
            )
        folder = (here / "runs" / "latest").resolve()
        subprocess.run(
            [COMMAND, "report", str(folder)], cwd=here, env=environment, capture_output=True, check=True, timeout=120
        )
        fields = {}  # of the events that happened; which ones do is partly a matter of timing
        for file in folder.glob("events/*.jsonl"):
            for line in file.read_text().splitlines():
                event = json.loads(line)
                kind = event["kind"] + (f":{event['name']}" if event["kind"] == "span" else "")
                event.pop("config", None)  # has a part of its own
                fields.setdefault(kind, []).append(shape(event))
        checkpoint = max(folder.glob("checkpoints/step-*"))
        manifest = next(m for m in (json.loads(p.read_text()) for p in checkpoint.glob("*.json")) if "format" in m)
        from torch.distributed.checkpoint import FileSystemReader

        tensors = FileSystemReader(checkpoint).read_metadata().state_dict_metadata
        files = sorted(
            {
                plain(str(p.relative_to(folder)))
                for p in folder.rglob("*")
                if p.is_file()
                and "logs" not in p.parts
                and "checkpoints" not in p.parts
                and not p.name.startswith("worker-")
            }
        )  # of a spare that never got a rank
        return {
            "files": files,
            "report.json": {
                "schema": json.loads((folder / "report.json").read_text()).get("schema"),
                "keys": shape(json.loads((folder / "report.json").read_text())),
            },
            "event fields": {k: merge(v) for k, v in sorted(fields.items())},
            "checkpoint": {
                "format": manifest.get("format"),
                "manifest": {k: v if isinstance(v, str) else type(v).__name__ for k, v in shape(manifest).items()},
                "files": sorted({plain(p.name) for p in checkpoint.iterdir()}),
                "tensors": {
                    name: {"shape": list(t.size), "dtype": str(t.properties.dtype)}
                    if hasattr(t, "size")
                    else type(t).__name__
                    for name, t in sorted(tensors.items())
                },
            },
            **live_surface(folder),
        }


def live_surface(folder):
    """What the page of a run answers to other programs."""
    with socket.socket() as one:
        one.bind(("127.0.0.1", 0))
        at = f"127.0.0.1:{one.getsockname()[1]}"
    page = subprocess.Popen(
        [COMMAND, "serve", str(folder), "--listen", at], stdout=subprocess.DEVNULL, stderr=subprocess.PIPE
    )
    try:
        for _ in range(240):
            with contextlib.suppress(OSError):
                text, status = (
                    urllib.request.urlopen(f"http://{at}/{name}", timeout=20).read().decode()
                    for name in ("metrics", "status.json")
                )
                break
            time.sleep(0.25)
        else:
            raise SystemExit(f"elaswave serve doesn't answer: {page.stderr.read1().decode()[-500:]}")
    finally:
        page.terminate()
        page.wait(20)
    return {
        "prometheus": dict(sorted(re.findall(r"^# TYPE (\S+) (\S+)$", text, re.M))),
        "status.json": shape(json.loads(status)),
    }


def package_surface():
    found = {"version": None, "entry points": [], "extras": [], "requires-python": None}
    if (ROOT / "pyproject.toml").is_file():
        project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
        found = {
            "version": project.get("version"),
            "requires-python": project.get("requires-python"),
            "extras": sorted(project.get("optional-dependencies", ())),
            "entry points": sorted(
                [f"console:{k}" for k in project.get("scripts", ())]
                + [f"{g}:{k}" for g, e in project.get("entry-points", {}).items() for k in e]
            ),
        }
    else:
        about = metadata.distribution("elaswave")
        found = {
            "version": about.version,
            "requires-python": about.metadata["Requires-Python"],
            "extras": sorted(about.metadata.get_all("Provides-Extra") or ()),
            "entry points": sorted(
                f"{'console' if e.group == 'console_scripts' else e.group}:{e.name}" for e in about.entry_points
            ),
        }
    return found


def main():
    own = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    own.add_argument("--static", action="store_true", help="leave out what only a run can show")
    own.add_argument(
        "--promise", action="store_true", help="for a release: leave out members that the manual doesn't name"
    )
    given = own.parse_args()
    found = {
        "surface": 1,
        "package": package_surface(),
        "python": python_surface(promised() if given.promise else ""),
        "config": config_surface(),
        "names": names_surface(),
        "cli": cli_surface(),
        "environment": environment_surface(),
        "events": events_surface(),
    }
    if not given.static:
        found["run folder"] = run_surface()
    json.dump(found, sys.stdout, indent=1, sort_keys=True)
    print()


if __name__ == "__main__":
    main()
