"""Writes the manual's pictures of a run's report.

docs/recovery.svg is the chart of the step that the first failure has interrupted:

    elaswave demo; cd tests; ../.venv/bin/python -m support.picture recovery ../runs/RUN-demo

docs/report.png is the top of the page, for the README's torchrun job. It needs Chromium:

    cd tests; ../.venv/bin/python -m support.picture report ../runs/latest
"""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from markupsafe import Markup

from elaswave.reports import charts
from elaswave.reports.markup import LEFT, WIDTH, el
from elaswave.reports.runs import write_report
from elaswave.reports.timeline import Window, windows

DOCS = Path(__file__).parents[2] / "docs"
PAGE_SIZE = "1100,708"
STYLE = Path(charts.__file__).with_name("page.css")
LEGEND_HEIGHT = 34.0
LETTER_WIDTH = 6.5


def picture(run_folder: Path) -> str:
    """The chart as a file of its own, with the style and the legend that the report's page has around it."""
    report = write_report(run_folder)
    (window,) = (window for window in windows(report.history, report.recoveries[0]) if window.name == "hit")
    chart = re.fullmatch(r'<svg viewBox="0 0 \S+ (\S+?)"[^>]*>(.*)</svg>', charts.window_chart(window), re.DOTALL)
    height = LEGEND_HEIGHT + float(chart[1])
    return el(
        "svg",
        el("style", Markup(f"<![CDATA[{STYLE.read_text()} svg {{ font-family: system-ui, sans-serif }}]]>")),
        el("rect", width=WIDTH, height=height, rx=10, style="fill: var(--card)"),
        el("g", Markup(chart[2]), transform="translate(0 6)"),
        _legend(window, height - 12),
        xmlns="http://www.w3.org/2000/svg",
        viewBox=f"0 0 {WIDTH:g} {height:g}",
    )


def _legend(window: Window, y: float) -> Markup:
    drawn = {block.kind for lane in window.lanes for block in lane.blocks}
    keys = []
    x = LEFT
    for kind, name in charts.BLOCK_NAMES.items():
        if kind in drawn:
            keys += [
                el("rect", x=x, y=y - 10, width=11, height=11, class_=f"t-{kind}"),
                el("text", name, x=x + 17, y=y),
            ]
            x += 45 + LETTER_WIDTH * len(name)
    return el("g", *keys)


def take_screenshot(run_folder: Path, path: Path) -> None:
    write_report(run_folder)
    with tempfile.TemporaryDirectory() as profile:
        flags = ["--headless", "--disable-gpu", "--disable-background-networking", "--hide-scrollbars"]
        flags += ["--no-sandbox"] * (os.geteuid() == 0)
        flags += [f"--user-data-dir={profile}", f"--window-size={PAGE_SIZE}", f"--screenshot={path}"]
        subprocess.run(["chromium", *flags, (run_folder.resolve() / "report.html").as_uri()], check=True, timeout=120)


if __name__ == "__main__":
    name, folder = sys.argv[1:]
    if name == "report":
        take_screenshot(Path(folder), DOCS / "report.png")
    else:
        (DOCS / "recovery.svg").write_text(picture(Path(folder)) + "\n")
