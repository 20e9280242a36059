"""A stand-in for pynvml."""

import types


class Refused(Exception):
    pass


class FakeNvml(types.SimpleNamespace):
    """As much of pynvml as is used: two GPUs, which boost as far as their locks and `highest` allow."""

    NVMLError = Refused
    NVML_CLOCK_SM, NVML_CLOCK_GRAPHICS = 1, 0

    def __init__(self, permitted=True):
        super().__init__(locked={}, calls=[], permitted=permitted, highest={0: 1500, 1: 1500})

    def nvmlInit(self):
        self.calls.append("init")

    def nvmlDeviceGetHandleByIndex(self, index):
        if index > 1:
            raise Refused("Invalid Argument")
        return index

    def nvmlDeviceGetCount(self):
        return 2

    def nvmlDeviceGetUUID(self, handle):
        return ("GPU-a7c0", b"GPU-b6e1")[handle]  # older packages give bytes

    def nvmlDeviceGetSupportedMemoryClocks(self, handle):
        return [1593, 810]

    def nvmlDeviceGetSupportedGraphicsClocks(self, handle, memory):
        return [1980, 1500, 1200, 900, 600] if memory == 1593 else [300]

    def nvmlDeviceSetGpuLockedClocks(self, handle, low, high):
        if low == 900:
            raise Refused("Not Supported")
        self.calls.append((handle, low))
        self.locked[handle] = (low, high)

    def nvmlDeviceResetGpuLockedClocks(self, handle):
        if not self.permitted:
            raise Refused("Insufficient Permissions")
        self.locked.pop(handle, None)

    def nvmlDeviceGetClockInfo(self, handle, kind):
        return min(self.locked.get(handle, (0, 1980))[1], self.highest[handle])
