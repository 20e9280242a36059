"""torch's optimizers import torch's compiler only when something is compiled."""

import subprocess
import sys

import pytest

SCRIPT = """
import sys
{imports}
model = torch.nn.Linear(3, 3)
optimizers = [torch.optim.SGD(model.parameters(), 0.1), torch.optim.AdamW(model.parameters(), 0.1)]
def step():
    for optimizer in optimizers:
        optimizer.zero_grad()
        model(torch.ones(1, 3)).sum().backward()
        optimizer.step()
        optimizer.load_state_dict(optimizer.state_dict())
step()
assert "torch._dynamo" not in sys.modules
"""
AS_WORKER = "import os; os.environ['ELASWAVE_NODE_SOCKET'] = 'none'\n"
COMPILED = """
traced = torch.compile(lambda x: (optimizers[0].zero_grad(), x + 1)[1], backend="eager")
assert traced(torch.ones(1)) == 2
assert "torch._dynamo" in sys.modules
assert "dynamo" in torch.optim.Optimizer.zero_grad.__wrapped__.__dynamo_disable.__module__
step()
"""


@pytest.mark.parametrize(
    ("imports", "then"),
    [(f"{AS_WORKER}import elaswave, torch", ""), ("import torch, elaswave; elaswave.join()", COMPILED)],
)
def test_the_compiler_waits_until_something_is_compiled(imports, then):
    subprocess.run([sys.executable, "-c", SCRIPT.format(imports=imports) + then], check=True, timeout=120)
