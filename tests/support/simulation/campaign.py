"""Run many seeds of the simulation; a seed that fails is made smaller and printed.

python -m support.simulation.campaign --first 0 --seeds 1000
"""

import argparse
import gc
import sys
import time

from support.simulation.checker import Violation
from support.simulation.scenario import Scenario, draw, draw_aimed, shrink
from support.simulation.world import World

PROGRESS = 250
"""Seeds between two lines that tell how far it is."""


def attempt(scenario: Scenario) -> str | None:
    """What goes wrong in a scenario; None when nothing does."""
    world = World(scenario)
    try:
        world.run()
    except Violation as violation:
        return str(violation)
    except Exception as error:  # whatever breaks in the code under test is a finding
        return f"{type(error).__name__}: {error}"
    return None


def explain(scenario: Scenario) -> str:
    """A failing scenario, and the smallest one found that fails."""
    small = shrink(scenario, lambda candidate: attempt(candidate) is not None)
    return f"{attempt(scenario)}\n{scenario}\nshrunk to\n{small}\n{attempt(small)}"


def main() -> int:
    """The command."""
    parser = argparse.ArgumentParser(description="Simulate the control plane under faults.")
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--seeds", type=int, default=1000)
    parser.add_argument("--limit-s", type=float, default=1e9, help="of CPU time")
    parser.add_argument("--stop-after", type=int, default=5, help="failures")
    parser.add_argument("--no-shrink", action="store_true")
    parser.add_argument("--aimed", action="store_true", help="kill in the windows of a step and a recovery")
    arguments = parser.parse_args()
    gc.freeze()
    gc.set_threshold(200_000)  # worlds are full of circles; to look for them often takes a quarter of the time
    failures = done = 0
    for seed in range(arguments.first, arguments.first + arguments.seeds):
        if time.process_time() > arguments.limit_s or failures >= arguments.stop_after:
            break
        scenario = draw_aimed(seed) if arguments.aimed else draw(seed)
        problem = attempt(scenario)
        done += 1
        if done % PROGRESS == 0:
            sys.stdout.write(f"{done} seeds from {arguments.first}, {failures} failures\n")
            sys.stdout.flush()
        if problem is not None:
            failures += 1
            sys.stdout.write(f"{problem}\n{scenario}\n\n" if arguments.no_shrink else explain(scenario) + "\n\n")
    seconds = time.process_time()
    sys.stdout.write(f"{done} seeds from {arguments.first}, {failures} failures, {seconds:.1f} s of CPU time\n")
    return bool(failures)


if __name__ == "__main__":
    sys.exit(main())
