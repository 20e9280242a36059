"""Replaces torch's CUDA kernels by its CPU kernels, on the same memory. Mixed devices are refused, as on a GPU."""

import ctypes
import logging
import os
import sys
import warnings

import torch
from torch._decomp import decomposition_table

CPU = torch.device("cpu")
LAUNCH_NOTHING = {
    *("empty", "empty_strided", "resize_", "set_", "record_stream", "is_set_to", "is_pinned"),
    *("_fused_sdp_choice", "_efficientzerotensor", "_local_scalar_dense"),
}
MIX_DEVICES = {"copy_", "_foreach_copy_", "index", "_index_put_impl_"}

driver = ctypes.CDLL("libcuda.so.1")
synchronize = driver.cudaStreamSynchronize  # ctypes keeps it at its first use, which a step would seem to have changed
# torch releases Python's lock around its kernels; extensions such as flash-attn keep it.
launch = (ctypes.PyDLL("libcuda.so.1") if os.environ.get("STAND_IN_KEEPS_LOCK") else driver).stand_in_launch
synchronize = driver.cudaStreamSynchronize  # ctypes notes it in `driver`, which within a step would be a change
libraries = {namespace: torch.library.Library(namespace, "IMPL") for namespace in ("aten", "fsdp")}


def host_alias(tensor):
    if not tensor.numel():
        return torch.empty(tensor.shape, dtype=tensor.dtype)
    storage = tensor.untyped_storage()
    storage = torch._C._construct_storage_from_data_pointer(storage.data_ptr(), CPU, storage.nbytes())
    return torch.empty(0, dtype=tensor.dtype).set_(storage, tensor.storage_offset(), tensor.shape, tensor.stride())


class Operands:
    """Of one call: its arguments go to the host, and its results to the device."""

    def __init__(self):
        self.devices = set()
        self._originals = {}  # by the id of an alias, which is kept alive beside its tensor

    @property
    def gpu(self):
        return next(iter(self.devices - {CPU}), None) or torch.device("cuda", torch._C._cuda_getDevice())

    def to_host(self, value):
        if isinstance(value, list | tuple):
            return [*map(self.to_host, value)]
        if not isinstance(value, torch.Tensor):
            return CPU if isinstance(value, torch.device) else value
        if value.is_cuda or value.dim():
            self.devices.add(value.device)
        alias = host_alias(value) if value.is_cuda else value
        self._originals[id(alias)] = value, alias
        return alias

    def to_device(self, value):
        if isinstance(value, list | tuple):
            return type(value)(map(self.to_device, value))
        if not isinstance(value, torch.Tensor):
            return value
        if id(value) in self._originals:
            result, _ = self._originals[id(value)]
            if result.shape == value.shape:
                return result
            result.resize_(value.shape)
        else:
            result = torch.empty_like(value, device=self.gpu)
        host_alias(result).copy_(value)
        return result


def draw(operation, arguments, options, gpu):
    """Random numbers depend on the GPU's generator, and advance only that."""
    generator = options.get("generator") or torch.cuda.default_generators[gpu.index]
    options = {name: None if name == "generator" else value for name, value in options.items()}
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(hash((generator.initial_seed(), generator.get_offset())))
        generator.set_offset(generator.get_offset() + 4)
        return operation(*arguments, **options)


def with_cuda_types(name, operation):
    """Some CUDA kernels take types that the CPU's don't."""
    if name in ("mm", "bmm", "addmm") and operation._overloadname in ("dtype", "dtype_out"):
        return lambda *values, **options: getattr(torch, name)(*(x.to(values[-1]) for x in values[:-1]), **options)
    if name == "_scaled_mm":
        return scaled_product
    if operation._overloadname != "default":
        return operation
    if name in ("_softmax", "_log_softmax"):
        return lambda x, dim, widens: operation(x.float() if widens else x, dim, False)
    if name in ("_softmax_backward_data", "_log_softmax_backward_data"):
        return lambda gradient, output, dim, dtype: operation(gradient, output, dim, gradient.dtype).to(dtype)
    if name in ("_fused_rms_norm", "_fused_rms_norm_backward"):
        return decomposition_table[operation]
    if name == "histc":
        return lambda x, *bins: operation(x.double(), *bins).to(x.dtype)
    return operation


def scaled_product(a, b, scale_a, scale_b, bias=None, scale_result=None, out_dtype=None, use_fast_accum=False):
    """Takes only the sizes and layouts that cuBLAS does."""
    if b.shape[0] % 16 or b.shape[1] % 16 or a.stride(1) != 1 or b.stride(0) != 1:
        raise RuntimeError(f"cuBLAS has no float8 product of {a.shape} by {b.shape}, strides {a.stride(), b.stride()}")
    driver.stand_in_log(b"float8-product", 0)
    return ((a.float() * scale_a) @ (b.float() * scale_b)).to(out_dtype)


def count_copies(targets, sources):
    """A script replaces this to see copies. A count kept here would be a variable of every script."""


def kernel_for(name, operation):
    draws = torch.Tag.nondeterministic_seeded in operation.tags
    takes_numbers = torch._C._should_allow_numbers_as_tensors(name)
    needs_tensor = [str(argument.type) == "Tensor" and not takes_numbers for argument in operation._schema.arguments]
    compute = with_cuda_types(name, operation)

    def kernel(*arguments, **options):
        operands = Operands()
        with torch._C.DisableTorchFunction():
            if name in ("copy_", "_foreach_copy_"):
                count_copies(*arguments[:2])
            arguments = [
                torch.tensor(value) if is_tensor and isinstance(value, int | float) else operands.to_host(value)
                for value, is_tensor in zip(arguments, needs_tensor, strict=False)
            ]
            options = {option: operands.to_host(value) for option, value in options.items()}
            if len(operands.devices) > 1 and name not in MIX_DEVICES:
                raise RuntimeError(f"Expected all tensors to be on the same device, but {name} got {operands.devices}")
            stream = ctypes.c_void_p(torch._C._cuda_getCurrentRawStream(operands.gpu.index))
            is_blocking_copy = name == "copy_" and CPU in operands.devices and not any(arguments[2:])
            if error := (synchronize if is_blocking_copy else launch)(stream):
                raise torch.AcceleratorError(f"CUDA error {error}")
            result = draw(compute, arguments, options, operands.gpu) if draws else compute(*arguments, **options)
            return operands.to_device(result)

    return kernel


def hide_triton():
    """Its kernels can't run, so libraries must not find it.

    With None in `sys.modules`, Python would fail to format the error of importing one of its modules.
    """
    finder = sys.path_importer_cache[os.path.dirname(torch.__path__[0])]
    find_spec = finder.find_spec
    finder.find_spec = lambda name, target=None: None if name == "triton" else find_spec(name, target)


def register():
    """torch calls this when it is imported."""
    with warnings.catch_warnings(action="ignore"):  # about replacing kernels
        for full_name in {*torch._C._dispatch_get_registrations_for_dispatch_key("CUDA"), "aten::copy_"}:
            namespace, _, rest = full_name.partition("::")
            name, _, overload = rest.partition(".")
            if namespace in libraries and name not in LAUNCH_NOTHING:
                operation = getattr(getattr(getattr(torch.ops, namespace), name), overload or "default")
                if not operation.is_view:
                    libraries[namespace].impl(operation, kernel_for(name, operation), "CUDA")
    hide_triton()
    logging.getLogger("torch.utils.flop_counter").disabled = True  # it would say so in each process
    torch.backends.cudnn.enabled = False
    for backend in ("flash", "mem_efficient", "cudnn"):
        getattr(torch.backends.cuda, f"enable_{backend}_sdp")(False)
    for backend in ("flash", "mem_efficient", "cudnn", "math"):  # `sdpa_kernel` would choose a fused one again
        setattr(torch._C, f"_set_sdp_use_{backend}", lambda _: None)
