"""A refusal before the first step lets a script fall back, even if no exit handler runs."""

from support import warm
from support.torchrun_job import run_to_end

SCRIPT = """
import os
import lightning, torch

class Batches:
    def __iter__(self):
        return iter(torch.ones(4, 1, 1))

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def training_step(self, batch):
        return self.layer(batch["first"]).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)

trainer = lightning.Trainer(accelerator="cpu", devices=2, strategy="ddp", max_epochs=1, barebones=True)
try:
    trainer.fit(Module(), {"first": Batches(), "second": Batches()})
except Exception:
    os._exit(1)
print(f"steps: {trainer.global_step};", flush=True)
"""


def test_a_worker_that_ends_in_its_handler_has_told_of_the_refusal(tmp_path):
    (script := tmp_path / "train.py").write_text(SCRIPT)
    variables = {"ELASWAVE_FORK_SERVER": "1", "ELASWAVE_SPARES": "0"}
    output = run_to_end(tmp_path, 2, [str(script)], variables, launcher=warm.TORCHRUN_FRAMEWORKS)
    assert "as under torchrun" in output, output
    assert output.count("steps: 4;") == 2, output
