"""The toolkits that the manual lists."""

from toolkits.toolkit import STEPS, WORKERS, Toolkit

TORCHRUN = f"torchrun --nproc-per-node={WORKERS} --rdzv-backend=elaswave --max-restarts=100"

TOOLKITS = (
    Toolkit(
        name="GLiNER",
        package="gliner",
        release="0.2.31",
        from_pip=("gliner[training]",),
        inputs="passages",
        command=f"{TORCHRUN} {{recipes}}/train_gliner.py",
        result=f"out/checkpoint-{STEPS}/pytorch_model.bin",
    ),
)
