"""Whatever the documents tell people to type is understood as it stands; `-m slow` runs a drawn document."""

import io
import re
import subprocess
import sys
from contextlib import redirect_stdout
from functools import cache
from pathlib import Path

import pytest
from support.documented import ROOT, commands, scripts_in, sessions

from elaswave.cli.main import COMMANDS, main
from elaswave.config import load

ELASWAVE = str(Path(sys.executable).parent / "elaswave")
FOUND = commands()
SESSIONS = sessions()
BEFORE = {"configs/train/lora.toml": "configs/train/importance.toml"}
"""Documents that say that they use what another one makes."""
ELSEWHERE = ("bench", "inject", "serve", "top")
"""What takes long, or needs a job beside it; tests of their own run these."""
DOWNLOADS = ("configs/train/smollm2.toml", "configs/train/chat.toml", "configs/train/chat_lora.toml")
NOT_TYPED_HERE = (*DOWNLOADS, "README.md")  # test_readme_commands.py types that one at every commit
OWN_SCRIPT = "train.py"  # the reader's, unless the document has it
SHORTER = {"simulate": ("--days", "0.5"), "doctor": ("--burn-in", "1")}
"""What a command is given besides, so that it takes seconds in place of minutes."""


@cache
def help_of(*words: str) -> str:
    told = io.StringIO()
    with redirect_stdout(told), pytest.raises(SystemExit, match=r"^0$"):
        main([*words, "--help"])
    return told.getvalue()


def test_there_are_commands_in_the_documents():
    assert {"launch", "bench", "plan", "simulate", "report", "verify", "export", "top", "serve"} <= {
        w[1] for _, w in FOUND
    }


def names_script(word):
    """The options after it are the script's own."""
    return word.endswith(".py") or word == "-m"


@pytest.mark.parametrize(
    ("document", "words"), FOUND, ids=lambda value: " ".join(value[1:]) if type(value) is tuple else ""
)
def test_a_documented_command_is_understood(document, words):
    name, rest = words[1], words[2:]
    assert name in COMMANDS, document
    told = help_of(*words[1 : 3 if name == "bench" and len(words) > 2 else 2])
    overrides = []
    for place, word in enumerate(rest):
        if re.match(r"--\w+\.\w+", word):
            overrides += [word] if "=" in word else list(rest[place : place + 2])
        elif word.startswith("--") and not any(map(names_script, rest[:place])):
            assert word.partition("=")[0] in told, f"{document}: {word}"
        elif word.startswith("configs/"):
            assert (ROOT / word).is_file(), f"{document}: {word}"
    if name == "launch" and rest:
        load(ROOT / rest[0], overrides)


def test_a_launch_on_a_line_of_its_own_is_complete():
    launches = [words for session in SESSIONS.values() for words in session if words[1] == "launch"]
    assert [words for words in launches if "--workers" not in words] == []


def can_be_typed(words: tuple[str, ...], document: str) -> bool:
    is_elsewhere = words[1] in ELSEWHERE and "--keep" not in words
    lacks_script = OWN_SCRIPT in words and OWN_SCRIPT not in scripts_in(document)
    is_for_gpus = "-m" in words  # a framework's recipe; the tests of its adapter run a small one
    return not (is_elsewhere or lacks_script or is_for_gpus)


def typed_in(document: str) -> list[tuple[str, ...]]:
    return [words for words in SESSIONS.get(document, ()) if can_be_typed(words, document)]


@pytest.mark.slow
@pytest.mark.draw(1)
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("document", [name for name in SESSIONS if typed_in(name) and name not in NOT_TYPED_HERE])
def test_a_document_can_be_typed_from_top_to_bottom(document, tmp_path):
    """In a folder that has nothing but the configs, the examples, and README.md as a text to train on."""
    for name in ("configs", "examples", "README.md"):
        (tmp_path / name).symlink_to(ROOT / name)
    for name, script in scripts_in(document).items():
        (tmp_path / name).write_text(script)
    for words in [*typed_in(BEFORE.get(document, "")), *typed_in(document)]:
        command = [ELASWAVE, *words[1:], *SHORTER.get(words[1], ())]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=1500, check=False)
        told = done.stdout[-3000:] + done.stderr[-3000:]
        assert done.returncode == 0, f"{' '.join(words)}\n{told}"


def test_every_config_is_listed():
    listed = (ROOT / "configs/README.md").read_text()
    assert [path.name for path in ROOT.glob("configs/*/*.toml") if f"`{path.name}`" not in listed] == []
