"""The messages, settings and variables that the manual quotes are those of the code."""

import ast
import re
from functools import cache
from pathlib import Path

from elaswave.config import Config

ROOT = Path(__file__).parents[3]
MANUAL = "\n".join(page.read_text() for page in (ROOT / "README.md", ROOT / "CHANGELOG.md", *ROOT.glob("docs/*.md")))
OF_TORCHTITAN = {
    *re.findall(r"^\| `--.*?\| `([\w.]+)` \|", (ROOT / "docs/megatron.md").read_text(), re.MULTILINE),  # second column
    *("checkpoint.enable", "checkpoint.async_mode", "checkpoint.last_save_in_hf", "checkpoint.initial_load_in_hf"),
    "parallelism.spmd_backend",
}
REMOVED = {"snapshot.mode", "ELASWAVE_UNDERSTUDY_ON_HOST"}  # the changelog has their upgrade steps


@cache
def strings_of_package() -> str:
    """Without docstrings."""
    nodes = [node for file in ROOT.glob("elaswave/**/*.py") for node in ast.walk(ast.parse(file.read_text()))]
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    return "\n".join(str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in docstrings)


def test_troubleshooting_quotes_real_messages():
    quoted = re.findall(r"^\| `([^`]+)` \|", (ROOT / "docs/troubleshooting.md").read_text(), re.MULTILINE)
    assert quoted
    assert [message for message in quoted if message not in strings_of_package()] == []


def test_settings_exist():
    known = {f"{section}.{key}" for section, values in Config().model_dump().items() for key in values}
    named = re.findall(r"(?:`|--)((?:training|parallelism|planner|elasticity|snapshot|checkpoint|dvfs)\.\w+)", MANUAL)
    assert {*named} - known - REMOVED - OF_TORCHTITAN == set()


def test_variables_exist():
    of_checkpoints = {f"ELASWAVE_CHECKPOINT_{key.upper()}" for key in Config().checkpoint.model_dump()}
    named = {*re.findall(r"ELASWAVE_\w+", MANUAL)} - of_checkpoints - REMOVED
    assert [name for name in named if name not in strings_of_package()] == []


def test_a_thing_has_one_name_outside_of_settings_and_keys():
    prose = re.sub(r"```.*?```|`[^`]*`|\"\w+\"|\]\([^)]*\)|\n## \w+\n", "", MANUAL, flags=re.DOTALL)
    assert re.findall(r".{0,30}\b(?:[Ss]pares?(?! workers)|[Pp]rimary|lanes?)\b.{0,30}", prose) == []
