"""The page docs/api.md, made from the docstrings of public names, and the examples in them as whole scripts."""

import ast
import inspect
import re
import textwrap
import types
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import elaswave
from elaswave import errors
from elaswave.continual.classp import CLASSP
from elaswave.continual.ewc import ElasticSGD, ElasticWeights
from elaswave.engines.pipeline.handles.model import ModelHandle
from elaswave.engines.pipeline.handles.optimizer import OptimizerHandle
from elaswave.handles import Handle, PipelineCalls
from elaswave.script.loop.steps.evaluation import Evaluation
from elaswave.script.loop.steps.step import Step

SETUP = """import time

import torch

import elaswave as ew

torch.manual_seed(0)
dataset = torch.utils.data.TensorDataset(torch.randn(64, 8), torch.randint(2, (64,)))
loader = test_loader = torch.utils.data.DataLoader(dataset, batch_size=8)
model = torch.nn.Sequential(torch.nn.Linear(8, 2))
optimizer = torch.optim.AdamW(model.parameters())
loss_fn = torch.nn.CrossEntropyLoss()


def train(step):
    for x, y in step:
        loss = loss_fn(model(x), y)
        loss.backward()
        step.log(loss=loss)
    optimizer.step()
"""
HEAD = f"""# Python API

This page is generated from the docstrings. A call that can't work raises a `ConfigError`, which names
the remedy. `help()` also shows an example for most methods. The tests run every example after these lines; `job` comes
from `ew.join()`.

```python
{SETUP}```
"""
JOIN = 'with ew.join(ew.load_config(None, ["--training.steps=2"])) as job:\n'
PRELUDES = {  # what an example needs, if it has the first call and not the second
    ("job.steps(", "job.keep("): "job.keep(model, optimizer)",
    ("job.attempts(", "job.pipeline("): (
        "pipeline = job.pipeline(model, dataset, loss=loss_fn)\nsharded = job.shard(optimizer, pipeline)"
    ),
}
HEADINGS = {"Args:": "", "Attributes:": "", "Returns:": "Returns", "Raises:": "Raises"}


class Entry(NamedTuple):
    """A heading of the page: a function, or a class with the members that it defines."""

    title: str
    thing: Any
    prefix: str = ""  # the variable that holds an instance in the examples
    members: tuple[str, ...] | None = None  # None: those with a docstring


ENTRIES = [
    Entry("ew.join", elaswave.join),
    Entry("ew.load_config", elaswave.load_config),
    Entry("Worker", Handle, "job"),
    Entry("Job", elaswave.Job, "job", tuple(vars(elaswave.Job))),
    Entry("Step", Step, "step"),
    Entry("Evaluation", Evaluation, "evaluation", ("batch_number",)),
    Entry("Pipeline parallelism", PipelineCalls, "job"),
    Entry("Attempt", elaswave.Attempt, "attempt"),
    Entry(
        "ModelHandle",
        ModelHandle,
        "pipeline",
        ("forward_backward", "collect", "state_dict", "load_state_dict", "named_parameters"),
    ),
    Entry("OptimizerHandle", OptimizerHandle, "sharded", ("step", "lr")),
    Entry("ew.LayerSpec", elaswave.LayerSpec),
    Entry("ew.balance_experts", elaswave.balance_experts),
    Entry("CLASSP", CLASSP),
    Entry("ElasticSGD", ElasticSGD),
    Entry("ElasticWeights", ElasticWeights, "ewc", ("measure", "pull", "penalty")),
    Entry("ew.ElasWaveError", errors.ElasWaveError),
]
FRAMEWORKS = {  # in elaswave.integrations: heading -> module, and the name in it
    "Trainer": ("transformers", "Trainer"),
    "Accelerator": ("accelerate/__init__", "Accelerator"),
    "Lightning": ("lightning/__init__", ""),
    "DeepSpeed engine": ("deepspeed/elastic", "join"),
    "DeepSpeed pipeline": ("../engines/deepspeed/pipeline", "Pipeline"),
}


def framework_docstrings() -> dict[str, str]:
    """By heading. They are read from the source, as importing the frameworks takes long."""
    docstrings = {}
    for title, (module, name) in FRAMEWORKS.items():
        tree = ast.parse((Path(elaswave.__file__).parent / "integrations" / f"{module}.py").read_text())
        node = next(node for node in tree.body if getattr(node, "name", "") == name) if name else tree
        docstrings[title] = ast.get_docstring(node)
    return docstrings


def api_page() -> str:
    parts = [HEAD]
    for entry in ENTRIES:
        is_called = not entry.prefix and entry.thing is not errors.ElasWaveError
        signature = f"`{entry.title}{_signature(entry.thing)}`\n\n" if is_called else ""
        parts.append(f"## {entry.title}\n\n{signature}{_markdown(entry.thing.__doc__)}")
        for name, function, is_property in members(entry):
            signature = "" if is_property else f"`{name}{_signature(function)}`\n\n"
            parts.append(f"### {entry.prefix}.{name}\n\n{signature}{_prose(function.__doc__)}\n")
    parts += [f"## {title}\n\n{_markdown(docstring)}" for title, docstring in framework_docstrings().items()]
    return "\n".join(parts)


def members(entry: Entry) -> Iterator[tuple[str, Any, bool]]:
    """Public methods and properties in the order of the source: name, function, whether it is a property."""
    if not entry.prefix:
        return
    defined = {name: value for base in reversed(entry.thing.__mro__[:-1]) for name, value in vars(base).items()}
    for name in entry.members or defined:
        value = defined[name]
        function = value.fget if isinstance(value, property) else value
        if name[0] != "_" and isinstance(function, types.FunctionType) and (function.__doc__ or entry.members):
            yield name, function, isinstance(value, property)


def example_of(docstring: str) -> str:
    return textwrap.dedent(inspect.cleandoc(docstring).partition("\nExample:\n")[2])


def docstrings() -> dict[str, str]:
    """Of all but the frameworks, by heading."""
    things = {entry.title: entry.thing for entry in ENTRIES}
    things |= {f"{entry.prefix}.{name}": function for entry in ENTRIES for name, function, _ in members(entry)}
    return {title: thing.__doc__ for title, thing in things.items()}


def example_scripts(by_title: dict[str, str]) -> dict[str, str]:
    """The example of each docstring that has one, with what it takes for granted."""
    examples = {title: example_of(docstring) for title, docstring in by_title.items()}
    return {title: SETUP + _in_job(example) + "\n" for title, example in examples.items() if example}


def _in_job(example: str) -> str:
    if ".join(" in example or "job" not in example:
        return example
    lines = [prelude for (needs, has), prelude in PRELUDES.items() if needs in example and has not in example]
    join = JOIN if "job.attempts(" in example else "with ew.join() as job:\n"
    return join + textwrap.indent("\n".join([*lines, example]), "    ")


def _signature(function: Any) -> str:
    """The arguments as they are typed, with their defaults."""
    parameters = [each.replace(annotation=each.empty) for each in inspect.signature(function).parameters.values()]  # noqa: TID251
    return str(inspect.Signature([each for each in parameters if each.name != "self"])).replace("<factory>", "{}")


def _markdown(docstring: str) -> str:
    """A docstring whose example has become a block of code."""
    example = example_of(docstring)
    return _prose(docstring) + (f"\n\n```python\n{example}\n```\n" if example else "\n")


def _prose(docstring: str) -> str:
    """A docstring with lists for its sections, and without its example and its refusals."""
    lines = []
    for line in inspect.cleandoc(docstring).partition("\nExample:\n")[0].splitlines():
        if line in HEADINGS:
            lines += [f"{HEADINGS[line]}:", ""] if HEADINGS[line] else []
        elif item := re.fullmatch(r"    (\*{0,2}\w+(?:, \*{0,2}\w+)*): (.*)", line):
            lines.append(f"- `{item[1]}`: {item[2]}")
        elif line.startswith("        "):
            lines[-1] += f" {line.strip()}"
        else:
            lines.append(line.strip())
    text = re.sub(r"^- `ConfigError`: .*\n?", "", "\n".join(lines), flags=re.MULTILINE)
    text = re.sub(r"^Raises:\n(\n+(?!- )|\n*\Z)", "", text, flags=re.MULTILINE)
    return re.sub(r"docs/(\w+\.md)(#[\w-]+)?", r"[\1](\1\2)", text.strip())
