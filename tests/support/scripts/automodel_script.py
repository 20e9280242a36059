"""`python -m nemo_automodel.cli.app` on a CPU, with stand-ins for the GPU that NeMo Automodel expects.

AUTOMODEL_KILLS, as `1:save_model:3`: that rank is killed after this part of the checkpoint of step 3.
"""

import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

with suppress(ImportError):
    import triton

    # A kernel of Automodel's LoRA is tuned by an argument that it lacks, which Triton refuses at the import.
    _autotune = triton.autotune
    triton.autotune = lambda configs, key, **more: _autotune(configs, [name for name in key if name != "S"], **more)

import nemo_automodel.components.models.deepseek_v3.model
import nemo_automodel.components.models.qwen3_moe.model  # noqa: F401
import torch
from nemo_automodel.cli.app import main
from nemo_automodel.components.checkpoint.checkpointing import Checkpointer
from nemo_automodel.components.checkpoint.lifecycle import CheckpointLifecycle
from nemo_automodel.recipes.llm import train_ft  # noqa: F401
from torch.distributed.fsdp._fully_shard._fsdp_param import FSDPParam

CPU = torch.device("cpu")


class TorchOnCpu:
    """For modules that make a device of `cuda` and the current one."""

    def __getattr__(self, name):
        return (lambda *_: CPU) if name == "device" else getattr(torch, name)


def kill_after(rank, method, step):
    kind = CheckpointLifecycle if method == "publish" else Checkpointer
    plain = getattr(kind, method)

    def run(self, *arguments, **options):
        plain(self, *arguments, **options)
        folder = Path(self.config.checkpoint_dir)
        mark = folder / f"killed-{method}"
        if torch.distributed.get_rank() == int(rank) and any(folder.glob(f"*_step_{step}")) and not mark.exists():
            mark.touch()
            os.kill(os.getpid(), signal.SIGKILL)

    setattr(kind, method, run)


FSDPParam.to_accumulated_grad_if_needed = lambda _: None  # Automodel wraps this method, which torch has removed
torch.cuda.current_device = lambda: CPU
torch.cuda.reset_peak_memory_stats = lambda: None
torch.cuda.max_memory_allocated = lambda: 0
for name, module in list(sys.modules.items()):
    if name.startswith("nemo_automodel.") and name.endswith((".auto_model", ".model")):
        module.torch = TorchOnCpu()
for kill in os.environ.get("AUTOMODEL_KILLS", "").split():
    kill_after(*kill.split(":"))

if __name__ == "__main__":
    main()
