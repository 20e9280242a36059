"""Messages go through the logger `elaswave`, which scripts can configure, and which knows the write sandbox."""

import ast
import subprocess
import sys
from pathlib import Path

import pytest

import elaswave

PACKAGE = Path(elaswave.__file__).parent
IMPORT = "from elaswave.base.log import log, worker_log\n"
MESSAGES = "log.info('100 % news')\nworker_log.warning('trouble')\n"
BOTH = "elaswave: 100 % news\nelaswave: trouble\n"
QUIET = "logging.getLogger('elaswave').setLevel('WARNING')\n"
OWN_HANDLER = "logging.getLogger('elaswave').addHandler(logging.StreamHandler())\n"
SEAL = "from elaswave.launch import write_sandbox\nwrite_sandbox.begin([])\n"


@pytest.mark.parametrize(
    ("script", "shown"),
    [
        ("logging.basicConfig(level='DEBUG')\n" + IMPORT + MESSAGES, BOTH),
        (QUIET + IMPORT + MESSAGES, "elaswave: trouble\n"),
        (OWN_HANDLER + IMPORT + MESSAGES, "100 % news\ntrouble\n"),
        (IMPORT + SEAL + MESSAGES + "write_sandbox.end()\n" + MESSAGES, "elaswave: trouble\n" + BOTH),
        (IMPORT + "sys.stderr.close()\n" + MESSAGES, ""),
    ],
    ids=["once beside the root logger", "level", "handler", "sandbox", "closed stderr"],
)
def test_what_the_terminal_shows(script, shown):
    command = [sys.executable, "-c", "import logging, sys\n" + script]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100)
    assert done.returncode == 0
    assert done.stderr == shown


def test_the_library_writes_no_message_past_the_logger():
    past = [
        f"{path.relative_to(PACKAGE)}:{node.lineno}"
        for path in PACKAGE.rglob("*.py")
        if "sys.stderr.write" in (source := path.read_text())
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Call) and ast.unparse(node).startswith("sys.stderr.write(")
        if "elaswave: " in ast.unparse(node)
    ]
    assert past == [], "use elaswave.base.log"
