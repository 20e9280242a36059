"""The manual's page of limits, made of the marked sections in the docstrings of modules.

A section begins with a line such as `## Limits (checkpoints): The lease on a folder`, which names its chapter and its
title. It ends with the docstring, or at the next such line.
"""

import ast
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

PACKAGE = Path(__file__).parents[2] / "elaswave"
MARK = re.compile(r"^## Limits(.*)$", re.MULTILINE)
CHAPTER_AND_TITLE = re.compile(r" \((.+?)\): (.+)")
CHAPTERS = {
    "pipelines": "[pipelines](pipeline.md) and [a config's data](data.md)",
    "your own loop": "[your own loop](loop.md) and [continual learning](continual.md)",
    "sharded models": "[sharded models](sharded.md), also those of frameworks",
    "frameworks": "the [differences from torchrun](differences.md), and the pages of the frameworks",
    "frameworks that shard": "[FSDP, DeepSpeed and torchtitan](fsdp.md)",
    "replacements": "[what happens when a worker of a script fails](replacements.md)",
    "scripts that restart": "[unedited scripts](unedited.md)",
    "launching": "[launching, stopping and resuming](running.md)",
    "checkpoints": "[checkpoints](checkpoints.md)",
    "GPUs and memory": "[GPUs and memory](devices.md)",
    "checks": "[silent data corruption](guarantees.md#silent-data-corruption) and [`doctor`](monitoring.md)",
}
"""The chapters in their order, each with the pages whose rules it completes."""
HEAD = """# Limits

The other pages give the rules. This one has their exceptions, sizes and timeouts, so search it for an option or a
function that you use. It is generated from the docstrings of the code that sets these limits.
"""


@dataclass(frozen=True)
class Section:
    chapter: str
    title: str
    text: str
    path: Path  # of its module, within the package


def sections_of(docstring: str, path: Path) -> Iterator[Section]:
    _before, *parts = MARK.split(docstring)
    for mark, text in zip(parts[::2], parts[1::2], strict=True):
        named = CHAPTER_AND_TITLE.fullmatch(mark)
        if named is None or named[1] not in CHAPTERS:
            raise ValueError(f"{path}: write `## Limits (CHAPTER): Title`, with one of {list(CHAPTERS)}")
        yield Section(named[1], named[2], text.strip(), path)


def all_sections() -> Iterator[Section]:
    for file in sorted(PACKAGE.rglob("*.py")):
        source = file.read_text()
        if MARK.search(source):
            yield from sections_of(ast.get_docstring(ast.parse(source)) or "", file.relative_to(PACKAGE))


def limits_page() -> str:
    """Sections are in the order of their files, which keeps those of one framework or engine together."""
    sections = list(all_sections())
    parts = [HEAD]
    for chapter, pages in CHAPTERS.items():
        parts.append(f"## {chapter[0].upper()}{chapter[1:]}\n\nFirst read about {pages}.\n")
        parts += [
            f"### {section.title}\n\n{section.text}\n\n[Code](../elaswave/{section.path})\n"
            for section in sections
            if section.chapter == chapter
        ]
    return "\n".join(parts)
