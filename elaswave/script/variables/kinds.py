"""What is known of the types of libraries: which hold nothing of a training, and which have state in C."""

import ctypes
import types
from functools import cache, partial

from elaswave.base.plugins import add_on
from elaswave.base.user_code import module_of
from elaswave.script.variables.objects import ARRAYS, CONTAINERS
from elaswave.state import rng_resharding

TRANSPARENT = (
    *CONTAINERS,
    *ARRAYS,
    *rng_resharding.GENERATOR_TYPES,
    type,
    partial,
    types.SimpleNamespace,
    str,
    int,
    float,
)
"""Types in C of which the walk sees all that they hold."""
OF_PROCESS = (
    *("_thread.", "threading.", "_multiprocessing.", "multiprocessing.synchronize", "multiprocessing.context"),
    *("torch.distributed", "torch._C._distributed"),  # the engine makes them anew when the members change
    *("logging.", "tqdm.", "rich.", "torch.utils.tensorboard", "tensorboard", "wandb.", "mlflow."),  # they only write
    *("_csv.Writer", "_csv.writer", "csv.DictWriter", "psutil."),  # a writer of rows, and what measures the process
    *("torch.cuda.streams", "torch.Stream", "torch.Event", "torch.profiler", "torch._C._profiler"),
    *("pandas._libs.internals.BlockValuesRefs", "pandas._libs.index."),  # caches, which reading changes
)
"""Name prefixes of the types that belong to the process: one object of them serves a training as well as another."""
INERT = (
    *OF_PROCESS,
    # parts of the interpreter
    *("builtins.builtin_function_or_method", "builtins.method", "builtins.function", "builtins.code"),
    *("builtins.property", "builtins.ellipsis", "builtins.NotImplementedType", "builtins.mappingproxy"),
    *("builtins.staticmethod", "builtins.classmethod", "builtins.wrapper_descriptor", "builtins.getset_descriptor"),
    *("builtins.frame", "weakref.", "re.", "types.", "typing.", "_abc.", "functools._lru_cache_wrapper", "operator."),
    *("decimal.", "zoneinfo.", "datetime.", "_json.", "_struct.", "_regex."),
    *("_cython_", "pydantic_core._pydantic_core.Schema"),  # its validators and serializers are functions
    *("builtins.PyCapsule", "pybind11_builtins.pybind11_detail_function_record"),  # what a function in C is bound to
    # data, and functions of data
    *("tokenizers.", "sentencepiece.", "pyarrow.", "PIL.", "builtins.ImagingCore", "numpy.dtype", "numpy.ufunc"),
    *("numpy._ArrayFunctionDispatcher", "torch.layout", "torch.memory_format", "torch.finfo", "torch.iinfo"),
    *("builtins.CoreBPE", "builtins.safe_open", "h5py."),
)
"""Name prefixes of the types on whose inner state a training doesn't depend: only the object's identity counts."""
FRAMEWORKS = (*add_on().restored_modules, "tqdm.")
"""Name prefixes of the modules whose objects a framework's integration restores from the state that it keeps."""


@cache
def is_named_in(beginnings: tuple[str, ...], kind: type) -> bool:
    """Return whether the full name of a class, or of one of its bases, starts with one of the `beginnings`."""
    bases = [base for base in kind.__mro__ if base is kind or module_of(base) != "typing"]  # `Generic` says nothing
    return any(f"{module_of(base)}.{base.__qualname__}".startswith(beginnings) for base in bases)


@cache
def has_native_state(kind: type) -> bool:
    """Return whether a type's objects have fields in C, besides their attributes."""
    if issubclass(kind, TRANSPARENT):
        return False
    members = (member for base in kind.__mro__ if "__slots__" in vars(base) for member in vars(base).values())
    num_slots = sum(type(member) is types.MemberDescriptorType for member in members)
    num_known = num_slots + (kind.__weakrefoffset__ > 0) + (kind.__dictoffset__ > 0)
    return kind.__basicsize__ > object.__basicsize__ + num_known * ctypes.sizeof(ctypes.c_void_p)
