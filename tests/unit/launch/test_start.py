"""A worker starts without what it does not need: torch's compiler takes as long to import as all the rest of torch."""

import os
import subprocess
import sys

from support.training import TINY

from elaswave import train
from elaswave.config import from_mapping
from elaswave.engines.pipeline.data.dataset import split_data
from elaswave.run.telling import FOLLOWED_VARIABLE

CODE = """
import sys
from elaswave import train
assert train.main(sys.argv[1:]) == 0
print(*[name for name in ("torch", "torch._dynamo", "torch._inductor", "sympy") if name in sys.modules])
"""


def test_no_compiler_is_imported_to_train(tmp_path):
    config = tmp_path / "config.toml"
    config.write_text(TINY.format(steps=2))
    done = subprocess.run(
        [sys.executable, "-c", CODE, "--config", str(config), "--checkpoint.save_last=false"],
        env={**os.environ, "ELASWAVE_RUNS": str(tmp_path / "runs")},
        capture_output=True,
        text=True,
        timeout=120,
        check=True,
    )
    assert done.stdout.splitlines()[-1] == "torch"


STAGE = """
import sys, torch
from elaswave.engines.pipeline.layers.split_backward import DeferredProducts, backward
x = torch.ones(3, requires_grad=True)
(found,) = backward([2 * x], [torch.ones(3)], [x], DeferredProducts())
assert found.tolist() == [2, 2, 2]
assert "sympy" not in sys.modules
"""


def test_no_compiler_is_imported_for_gradients_of_another_stage():
    subprocess.run([sys.executable, "-c", STAGE], timeout=120, check=True)


def test_one_worker_names_the_files_that_are_left_out(tmp_path, monkeypatch, capsys):
    (tmp_path / "a.txt").write_text("text" * 999)
    (tmp_path / "b.bin").write_bytes(b"\0" * 9)
    config = from_mapping({"data": {"source": "text", "path": str(tmp_path)}})
    for rank, followed, says in (("0", "0", True), ("1", "0", False), ("0", "1", False)):
        monkeypatch.setenv("RANK", rank)
        monkeypatch.setenv(FOLLOWED_VARIABLE, followed)
        split_data(config, train._tell_once)
        assert (f"leaves out what is no data ({tmp_path}/b.bin)" in capsys.readouterr().err) == says
