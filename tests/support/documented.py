"""The commands that documents and the heads of config files tell people to type."""

import re
import shlex
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[2]
DOCUMENTS = ("README.md", "configs/README.md", "docs/*.md", "configs/*/*.toml", "launch/**/*.*", "docker/*")
PLACEHOLDERS = {"CONFIG": "configs/train/gpt_tiny.toml", "SCENARIO": "configs/faults/kill_one.toml"}
INLINE = re.compile(r"`(elaswave [^`]+)`")
ON_ITS_OWN = re.compile(r"^(?:#\s+)?(elaswave (?:[^#\n\\]|\\\n(?:#\s+)?)+)", re.MULTILINE)
SCRIPT = re.compile(r"^```python\n(?=# (\w+\.py)$)(.*?)^```", re.MULTILINE | re.DOTALL)


def commands() -> list[tuple[str, tuple[str, ...]]]:
    """Every command as (document, words), each once; words in capitals stand for something that exists."""
    found: dict[tuple[str, ...], str] = {}
    for document, text in _texts():
        prose, code = _parts(text) if document.endswith(".md") else ("", text)
        for command in [*INLINE.findall(prose), *ON_ITS_OWN.findall(code)]:
            found.setdefault(_words(command), document)
    return [(document, words) for words, document in found.items()]


def scripts_in(document: str) -> dict[str, str]:
    """A document's scripts that begin with their names, by name."""
    return dict(SCRIPT.findall((ROOT / document).read_text()))


def section(page: Path, heading: str) -> str:
    """The text under a heading of the second level, with its subsections."""
    _, text = page.read_text().split(f"\n## {heading}\n")
    return text.partition("\n## ")[0]


def _texts() -> Iterator[tuple[str, str]]:
    for pattern in DOCUMENTS:
        for path in sorted(ROOT.glob(pattern)):
            yield str(path.relative_to(ROOT)), path.read_text()


def _words(command: str) -> tuple[str, ...]:
    return tuple(PLACEHOLDERS.get(word, word) for word in shlex.split(re.sub(r"\\\n#?", " ", command)))


def sessions() -> dict[str, list[tuple[str, ...]]]:
    """By document the commands that stand on lines of their own, in order: later ones use what earlier ones left."""
    found: dict[str, list[tuple[str, ...]]] = {}
    for document, text in _texts():
        code = _parts(text)[1] if document.endswith(".md") else text
        if lines := ON_ITS_OWN.findall(code):
            found[document] = [_words(line) for line in lines]
    return found


def _parts(markdown: str) -> tuple[str, str]:
    """Prose, and what stands in fences without a language."""
    pieces = re.split(r"^```(\w*)$", markdown, flags=re.MULTILINE)
    # text, language, code, "", text, language, code, ...
    return "".join(pieces[::4]), "\n".join(
        code for language, code in zip(pieces[1::4], pieces[2::4], strict=True) if not language
    )
