"""Back ends that set device clocks: a simulation, NVML, or the kernel's cpufreq."""

import importlib
import os
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Protocol

from elaswave.config import Dvfs, DvfsBackend
from elaswave.engines.pipeline.dvfs.restorer import RestoreAction, Restorer, request_limit, restore_clocks
from elaswave.engines.pipeline.planner.dvfs import ClockProfile, profile_of
from elaswave.errors import ConfigError


class Backend(Protocol):
    """Clocks of the devices of one host, by index. Not for several threads at once."""

    def nominal_mhz(self, device: int) -> int:
        """Return the nominal clock; 0 if that is the one that the device reaches under load, and must be measured."""
        ...

    def range_mhz(self, device: int) -> tuple[int, ...]:
        """Return the clocks that can be set, ascending and never empty."""
        ...

    def set(self, device: int, mhz: int, *, may_exceed: bool = False) -> int:
        """Request a clock, and return what `get` then does. With `may_exceed`, the device may still boost by itself."""
        ...

    def get(self, device: int) -> int:
        """Return the device's present clock, which differs from a request that it has clipped or refused."""
        ...

    def reset(self) -> None:
        """Restore the original clocks of all devices. Idempotent; never raises."""
        ...


def allowed_clocks(settings: Dvfs, offered: Sequence[int], device_name: str) -> tuple[int, ...]:
    """Return the offered clocks that the settings allow, ascending; raises ConfigError if there are none."""
    low = settings.min_mhz
    high = settings.max_mhz
    allowed = sorted({mhz for mhz in offered if low <= mhz and (not high or mhz <= high)})
    if not allowed:
        offers = f"{min(offered)} .. {max(offered)} MHz" if offered else "no clocks"
        why = f"{device_name} offers {offers}; widen the bounds, or set them to 0"
        raise ConfigError("dvfs.min_mhz, dvfs.max_mhz", f"{low or '-'} .. {high or '-'} MHz", why)
    return tuple(allowed)


def nearest(range_mhz: Sequence[int], mhz: float) -> int:
    return min(range_mhz, key=lambda offered: (abs(offered - mhz), offered))


class _HardwareBackend:
    """Devices whose clocks are restored by `reset`, or by the restorer if this process ends without it."""

    def __init__(self, backend: str, settings: Dvfs, ranges: Mapping[int, tuple[int, ...]]) -> None:
        """Start the process that restores clocks after a crash; `ranges` has each device's allowed clocks in MHz."""
        self._settings = settings
        self._ranges = ranges
        self._owner_pid = os.getpid()
        self._restore_actions: list[RestoreAction] = []
        self._restorer: Restorer | None = None
        try:
            self._ensure_restorer()
        except OSError as error:
            problem = f"clocks could not be restored after a crash: {error}; use 'simulated' or 'off'"
            raise ConfigError("dvfs.backend", backend, problem) from error

    def nominal_mhz(self, device: int) -> int:
        return self._settings.nominal_mhz

    def range_mhz(self, device: int) -> tuple[int, ...]:
        if device not in self._ranges:
            raise ConfigError("device", device, f"was not opened; use one of {sorted(self._ranges)}")
        return self._ranges[device]

    def reset(self) -> None:
        """Restore the original clocks, and end the process that would have done so after a crash."""
        if self._restorer is not None:
            self._restore()
            self._restorer.close()
            self._restorer = None

    def _ensure_restorer(self) -> None:
        """Start the restorer process unless it runs; call this before a clock is changed.

        Raises OSError if the clock could not be restored.
        """
        if os.getpid() != self._owner_pid:
            raise OSError("only the process that opened the back end can set clocks, not a fork of it")
        if self._restorer is None:
            self._restore_actions = self._make_restore_actions()
            self._restorer = Restorer(self._restore_actions)

    def _make_restore_actions(self) -> list[RestoreAction]:
        """Return what the restorer process must do to give the devices their original clocks back."""
        raise NotImplementedError

    def _restore(self) -> None:
        restore_clocks(self._restore_actions)


SYSFS = Path("/sys/devices/system/cpu")
RANGE_STEPS = 32  # the number of steps in a range for which the kernel lists no frequencies
KHZ = 1000


class Cpufreq(_HardwareBackend):
    """A back end for this machine's cores, which limits the frequency that the kernel's governor may choose.

    It needs root. Cores may share a limit, which is then the highest that any of their workers asks for.
    """

    def __init__(self, settings: Dvfs, devices: Sequence[int], sysfs: Path = SYSFS) -> None:
        """Find the frequencies that each core in `devices` allows, and check that its limit in sysfs is writable."""
        self._sysfs = sysfs
        self._asked_khz: dict[int, int] = {}
        ranges = {device: allowed_clocks(settings, self._offered_mhz(device), f"core {device}") for device in devices}
        for device in devices:
            self._check_writable(device)
        super().__init__("cpufreq", settings, ranges)

    def set(self, device: int, mhz: int, *, may_exceed: bool = False) -> int:
        """Limit a core to the allowed frequency nearest to `mhz`; with `may_exceed`, to no less than it had."""
        self._asked_khz[device] = khz = nearest(self.range_mhz(device), mhz) * KHZ
        up_to_khz = (self._settings.max_mhz * KHZ or sys.maxsize) if may_exceed else 0
        with suppress(OSError, ValueError):  # refused: the applied limit is returned all the same
            self._ensure_restorer()
            request_limit(self._policy(device), self._holder(device), khz, up_to_khz)
        return self.get(device)

    def get(self, device: int) -> int:
        """Return the core's frequency, which is the requested one or more unless its limit is lower, as when it is hot.

        The kernel also slows a core down while that waits. If this counted, the other cores would be lowered to match.
        """
        limit_khz = self._read(device, "scaling_max_freq") or self.range_mhz(device)[-1] * KHZ
        present_khz = self._read(device, "scaling_cur_freq") or limit_khz
        return min(limit_khz, max(present_khz, self._asked_khz.get(device, 0))) // KHZ

    def _make_restore_actions(self) -> list[RestoreAction]:
        """Return the actions that withdraw this process's requests for limits."""
        return [{"policy": str(self._policy(device)), "holder": self._holder(device)} for device in self._ranges]

    def _holder(self, device: int) -> str:
        """Return the name under which this process requests a core's limit; see `request_limit`."""
        return f"{self._owner_pid}/{device}"

    def _policy(self, device: int) -> Path:
        """Return the sysfs folder of a core's cpufreq policy, which other cores may share."""
        return self._sysfs / f"cpu{device}" / "cpufreq"

    def _file(self, device: int, name: str) -> Path:
        return self._policy(device) / name

    def _read(self, device: int, name: str) -> int | None:
        """Return the number in a core's cpufreq file `name`, or None if it can't be read."""
        try:
            return int(self._file(device, name).read_text())
        except OSError, ValueError:
            return None

    def _offered_mhz(self, device: int) -> list[int]:
        """Return the clocks that the kernel lists, or evenly spaced ones between the hardware's bounds."""
        low = self._read(device, "cpuinfo_min_freq")
        high = self._read(device, "cpuinfo_max_freq")
        if device < 0 or low is None or high is None:
            file = self._file(device, "cpuinfo_max_freq")
            problem = f"core {device} has no {file}, which virtual machines lack; use 'simulated'"
            raise ConfigError("dvfs.backend", "cpufreq", problem)
        try:
            listed = self._file(device, "scaling_available_frequencies").read_text().split()
            return [int(khz) // KHZ for khz in listed] or [high // KHZ]
        except OSError, ValueError:
            return [(low + (high - low) * step // RANGE_STEPS) // KHZ for step in range(RANGE_STEPS + 1)]

    def _check_writable(self, device: int) -> None:
        file = self._file(device, "scaling_max_freq")
        try:
            file.open("r+").close()
        except OSError as error:
            problem = f"{file} cannot be written: {error.strerror}; run as root, or use 'simulated'"
            raise ConfigError("dvfs.backend", "cpufreq", problem) from error


class Nvml(_HardwareBackend):
    """A back end that locks the clock of NVIDIA GPUs, by NVML's index, which doesn't depend on CUDA_VISIBLE_DEVICES.

    Needs root, and Volta or newer. Tested only with a stand-in for `pynvml`, never with a GPU. Heat and power limits
    can lower the clock below the locked one. NVML doesn't report an existing lock, so restoring a device also removes a
    lock set by an administrator.
    """

    def __init__(self, settings: Dvfs, devices: Sequence[int], library: Any = None) -> None:
        """Open these GPUs and unlock their clocks; `library` stands in for `pynvml` in tests."""
        self._nvml = library or _library()
        try:
            self._nvml.nvmlInit()
        except self._nvml.NVMLError as error:
            raise _refusal(f"NVML cannot be initialized: {error}; install the NVIDIA driver") from error
        self._handles = {device: self._handle(device) for device in devices}
        ranges = {device: allowed_clocks(settings, self._offered_mhz(device), f"GPU {device}") for device in devices}
        for device, handle in self._handles.items():
            try:  # a lock that a killed job has left would count as nominal; this also tests the user's rights
                self._nvml.nvmlDeviceResetGpuLockedClocks(handle)
            except self._nvml.NVMLError as error:
                raise _refusal(f"no permission to set the clocks of GPU {device}: {error}; run as root") from error
        super().__init__("nvml", settings, ranges)

    def set(self, device: int, mhz: int, *, may_exceed: bool = False) -> int:
        """Lock the GPU at the allowed clock nearest to `mhz`; with `may_exceed`, between that and the highest one."""
        allowed = self.range_mhz(device)
        low = nearest(allowed, mhz)
        with suppress(OSError, self._nvml.NVMLError):  # refused: the present clock is returned all the same
            self._ensure_restorer()
            self._nvml.nvmlDeviceSetGpuLockedClocks(self._handles[device], low, allowed[-1] if may_exceed else low)
        return self.get(device)

    def get(self, device: int) -> int:
        """Return the GPU's present clock, which is below the locked one when it is idle or hot; 0 if NVML fails."""
        with suppress(self._nvml.NVMLError):
            return int(self._nvml.nvmlDeviceGetClockInfo(self._handles[device], self._nvml.NVML_CLOCK_SM))
        return 0

    def _make_restore_actions(self) -> list[RestoreAction]:
        """Return the action by which the restorer process unlocks these GPUs' clocks after a crash."""
        return [{"nvml": list(self._handles)}]

    def _restore(self) -> None:
        for handle in self._handles.values():
            with suppress(self._nvml.NVMLError):
                self._nvml.nvmlDeviceResetGpuLockedClocks(handle)

    def _handle(self, device: int) -> Any:
        try:
            return self._nvml.nvmlDeviceGetHandleByIndex(device)
        except self._nvml.NVMLError as error:
            raise ConfigError("device", device, f"there is no such GPU: {error}") from error

    def _offered_mhz(self, device: int) -> list[int]:
        """Return the graphics clocks that a GPU supports at its highest memory clock."""
        handle = self._handles[device]
        try:
            memory = max(self._nvml.nvmlDeviceGetSupportedMemoryClocks(handle))
            return [int(mhz) for mhz in self._nvml.nvmlDeviceGetSupportedGraphicsClocks(handle, memory)]
        except (ValueError, self._nvml.NVMLError) as error:
            raise _refusal(f"GPU {device} does not report its clocks: {error}") from error


def index_of(name: str, library: Any = None) -> int:
    """Return NVML's index of a GPU named as in CUDA_VISIBLE_DEVICES: by index, UUID, or the beginning of a UUID."""
    name = name.strip()
    if name.isdigit():
        return int(name)
    nvml = library or _library()
    try:
        nvml.nvmlInit()
        uuids = [nvml.nvmlDeviceGetUUID(nvml.nvmlDeviceGetHandleByIndex(n)) for n in range(nvml.nvmlDeviceGetCount())]
    except nvml.NVMLError as error:
        raise _refusal(f"NVML cannot list the GPUs: {error}") from error
    names = [uuid.decode() if isinstance(uuid, bytes) else str(uuid) for uuid in uuids]  # older packages give bytes
    matches = [index for index, uuid in enumerate(names) if name and uuid.startswith(name)]
    if len(matches) != 1:
        count = "several GPUs" if matches else "no whole GPU"
        raise _refusal(f"{name!r} matches {count} of this machine: {', '.join(names)}")
    return matches[0]


def _library() -> Any:
    try:
        return importlib.import_module("pynvml")
    except ImportError as error:
        raise _refusal("needs the package pynvml: pip install nvidia-ml-py") from error


def _refusal(problem: str) -> ConfigError:
    return ConfigError("dvfs.backend", "nvml", f"{problem}; or use 'simulated'")


NOMINAL_MHZ = 1000
RANGE_FLOOR = 0.5  # of the range, as a share of the nominal clock
RANGE_CEILING = 1.2
STEP_MHZ = 10


class Simulated:
    """Simulated devices: every request is applied, unless `Dvfs.simulated_caps` make one refuse or clip it."""

    def __init__(self, settings: Dvfs) -> None:
        self.profile: ClockProfile = profile_of(settings, NOMINAL_MHZ)
        nominal = self.profile.nominal_mhz
        low = settings.min_mhz or round(RANGE_FLOOR * nominal)
        high = settings.max_mhz or round(RANGE_CEILING * nominal)
        self._range = allowed_clocks(settings, [*range(low, high, STEP_MHZ), high], "the simulated device")
        pairs = [pair.split(":") for pair in settings.simulated_caps.split(",") if pair]
        self._caps = {int(device): int(mhz) for device, mhz in pairs}
        self._applied_mhz = dict[int, int]()

    def nominal_mhz(self, device: int) -> int:
        return self.profile.nominal_mhz

    def range_mhz(self, device: int) -> tuple[int, ...]:
        return self._range

    def set(self, device: int, mhz: int, *, may_exceed: bool = False) -> int:
        """Apply the nearest offered clock to `mhz` or the device's cap, and return it; a cap of 0 refuses all."""
        if device < 0:
            raise ConfigError("device", device, "use an index from 0")
        cap = self._caps.get(device)
        if cap != 0:
            self._applied_mhz[device] = nearest(self._range, mhz if cap is None else min(mhz, cap))
        return self.get(device)

    def get(self, device: int) -> int:
        return self._applied_mhz.get(device, nearest(self._range, self.profile.nominal_mhz))

    def reset(self) -> None:
        self._applied_mhz.clear()


def open_backend(settings: Dvfs, devices: Sequence[int]) -> Backend | None:
    """Return the configured back end that sets the clock frequencies of `devices`; None if DVFS is off."""
    match settings.backend:
        case DvfsBackend.OFF:
            return None
        case DvfsBackend.SIMULATED:
            return Simulated(settings)
        case DvfsBackend.CPUFREQ:
            return Cpufreq(settings, devices)
        case DvfsBackend.NVML:
            return Nvml(settings, devices)
