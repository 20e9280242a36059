"""Runs mutmut on a sample of the mutants that `[tool.mutmut]` defines, and shows those that no test has noticed.

python -m support.mutation --seed 7 --count 300 [PATTERN]
"""

import argparse
import fnmatch
import random
import re
import subprocess
import sys
import tomllib
from pathlib import Path

from mutmut.__main__ import collect_source_file_mutation_data, create_mutants
from mutmut.mutation.diff_apply import get_diff_for_mutant
from mutmut.stats import status_by_exit_code

HARMLESS = Path(__file__).parents[1] / "harmless_mutants.toml"
NOTICED = ("killed", "timeout", "segfault")
NOTICED_SHARE_MIN = 0.9  # of the mutants that pass the type checker, and are not known to be harmless
TOKEN = re.compile(r"[\w.]+|[-+<>=!]=|.")


def statuses() -> dict[str, str]:
    """What mutmut knows of each mutant, by name."""
    mutants, _ = collect_source_file_mutation_data(mutant_names=())
    return {name: status_by_exit_code[exit_code] for _, name, exit_code in mutants}


def function_of(mutant: str) -> str:
    """`roster.NodeRegistry.gone` for `elaswave.control.primary.roster.xǁNodeRegistryǁgone__mutmut_3`."""
    *_, module, mangled = mutant.partition("__mutmut_")[0].split(".")
    return ".".join([module, *mangled[len("x_") :].split("ǁ")])


def marked(before: str, after: str) -> str:
    """`if a [< -> <=] b:` for two lines that differ in this way."""
    old = TOKEN.findall(before)
    new = TOKEN.findall(after)
    head = tail = ""
    while old and new and old[0] == new[0]:
        head += old.pop(0)
        del new[0]
    while old and new and old[-1] == new[-1]:
        tail = old.pop() + tail
        del new[-1]
    return f"{head}[{''.join(old)} -> {''.join(new)}]{tail}"


def change_of(mutant: str) -> str:
    """What a mutant changes, in one line. Unlike its number, that outlives edits of its function."""
    lines = get_diff_for_mutant(mutant).splitlines()[2:]
    before = " ".join(line[1:].strip() for line in lines if line.startswith("-"))
    after = " ".join(line[1:].strip() for line in lines if line.startswith("+"))
    return marked(before, after)


def why_harmless(function: str, change: str) -> str | None:
    reasons = tomllib.loads(HARMLESS.read_text())
    candidates = reasons["*"] | reasons.get(function, {})
    return next((reason for part, reason in candidates.items() if part in change), None)


def main() -> int:
    parser = argparse.ArgumentParser(description="See whether the tests notice small wrong changes of decisions.")
    parser.add_argument("pattern", nargs="?", default="*", help="of the names of mutants, such as '*.failover.*'")
    parser.add_argument("--seed", type=int, required=True)
    parser.add_argument("--count", type=int, required=True)
    arguments = parser.parse_args()

    create_mutants(max_children=1)
    names = sorted(fnmatch.filter(statuses(), arguments.pattern))
    if not names:
        parser.error(f"no mutant has a name like {arguments.pattern!r}")
    sample = random.Random(arguments.seed).sample(names, min(arguments.count, len(names)))
    subprocess.run([sys.executable, "-m", "mutmut", "run", "--max-children", "1", *sample], check=True)

    status_of = statuses()
    well_typed = sorted(name for name in sample if status_of[name] != "caught by type check")
    survivors = [name for name in well_typed if status_of[name] not in NOTICED]
    unexplained = 0
    for name in survivors:
        change = change_of(name)
        reason = why_harmless(function_of(name), change)
        unexplained += reason is None
        verdict = f"harmless: {reason}" if reason else f"needs a test, or a sentence in {HARMLESS.name}"
        sys.stdout.write(f"{name}: {status_of[name]}\n    {change}\n    {verdict}\n")
    noticed = len(well_typed) - len(survivors)
    share = noticed / (noticed + unexplained) if noticed + unexplained else 1.0
    sys.stdout.write(
        f"seed {arguments.seed}: {len(sample)} of {len(names)} mutants drawn; the type checker refuses "
        f"{len(sample) - len(well_typed)}, and {len(survivors) - unexplained} are known to be harmless. "
        f"Of the other {noticed + unexplained}, tests notice {noticed} ({share:.1%}).\n"
    )
    return int(share < NOTICED_SHARE_MIN)


if __name__ == "__main__":
    sys.exit(main())
