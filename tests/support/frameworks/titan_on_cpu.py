"""Stand-ins for the GPU that torchtitan expects; import this before torchtitan."""

import sys
from types import SimpleNamespace
from unittest.mock import MagicMock

sys.modules["torchtitan.distributed.minimal_async_ep.kernels"] = MagicMock()  # written in Triton

from torchtitan.tools import utils  # noqa: E402

utils.device_type = "cpu"
utils.device_module = SimpleNamespace(
    set_device=lambda device: None,
    current_device=lambda: 0,
    device_count=lambda: 1 << 10,
    synchronize=lambda: None,
    empty_cache=lambda: None,
    reset_peak_memory_stats=lambda: None,
    memory_stats=lambda device: {},
    get_device_name=lambda device: "CPU",
    get_device_properties=lambda device: SimpleNamespace(total_memory=1 << 30),
)
utils.get_local_device = lambda: utils.torch.device("cpu")
utils.get_peak_flops = lambda name: 1e12
for name, imported in list(sys.modules.items()):  # the fork server imports what a script imports, before it runs
    for stand_in in ("device_type", "device_module", "get_local_device", "get_peak_flops"):
        if name.startswith("torchtitan.") and hasattr(imported, stand_in):
            setattr(imported, stand_in, getattr(utils, stand_in))

# Without elaswave, it trains by gloo, which has no scaled sums and no timeouts to set.
from torch.distributed.fsdp import FSDPModule  # noqa: E402
from torchtitan.distributed import fsdp  # noqa: E402
from torchtitan.distributed import utils as distributed  # noqa: E402


def sum_plainly(model):
    for module in model.modules():
        if isinstance(module, FSDPModule):
            module.set_gradient_divide_factor(1.0)
            module.set_force_sum_reduction_for_comms(True)


fsdp.disable_fsdp_gradient_division = sum_plainly
distributed.set_pg_timeouts = lambda **_: None
