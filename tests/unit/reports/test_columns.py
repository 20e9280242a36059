"""Figures that workers write with their steps are shown by worker; CONTRIBUTING.md says how to add one."""

import json
import re
import subprocess
import sys
from pathlib import Path

from support.events import CONFIG, MadeUpRun, as_json

from elaswave.reports.history import build_history
from elaswave.reports.page import page
from elaswave.reports.summary import build_report

ROOT = Path(__file__).parents[3]
SHOW = """
import json, sys, types
source, events = json.load(sys.stdin)
module = sys.modules["elaswave.run.event_fields"] = types.ModuleType("elaswave.run.event_fields")
exec(source, vars(module))
from elaswave.reports.history import build_history
from elaswave.reports.page import page
from elaswave.reports.summary import build_report
print(page(build_report(build_history(events))))
"""


def test_workers_have_figures() -> None:
    run = MadeUpRun(steps=3)
    for number, event in enumerate(event for event in run.events if event["kind"] == "step_committed"):
        event["device_busy"] = 50 + number // 4
    report = build_report(build_history(run.events, CONFIG))
    first, *_ = as_json(report)["members"]
    assert first["figures"] == {"step_s": 0.1, "device_busy": 51.0}
    text = page(report)
    assert "median step" in text
    assert "51 %" in text
    assert "copied per step" not in text, "nobody has told it"


def test_a_column_is_one_field() -> None:
    manual = (ROOT / "CONTRIBUTING.md").read_text().partition("## A column of the report")[2]
    field = re.search(r"```python\n(.*?)```", manual, re.DOTALL)[1]
    source = (ROOT / "elaswave" / "run" / "event_fields.py").read_text()
    last = '    collectives: str = ""\n'
    assert source.count(last) == 1
    run = MadeUpRun(steps=3)
    for event in run.events:
        if event["kind"] == "step_committed":
            event["page_faults"] = 40 + event["step"]
    given = json.dumps([source.replace(last, field + last), run.events])
    shown = subprocess.run([sys.executable, "-c", SHOW], input=given, text=True, capture_output=True, cwd=ROOT)
    assert shown.returncode == 0, shown.stderr
    assert re.search(r"<th[^>]*>page faults</th>", shown.stdout)
    assert re.search(r"<td[^>]*>43</td>", shown.stdout)
