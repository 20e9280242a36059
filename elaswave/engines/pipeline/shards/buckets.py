"""The flat buffers in which a worker keeps the weights of its layers, and the sums of their gradients."""

from collections.abc import Sequence
from dataclasses import dataclass

from elaswave.state.zero.parameter_table import ParameterTable

BucketKey = tuple[int, ...]  # units of a bucket, ascending; identifies its buffers, whichever members share them


@dataclass(frozen=True, slots=True)
class BucketSpan:
    bucket: BucketKey
    start: int
    stop: int


class Buckets:
    """The buckets that a worker holds, and the place of each unit and parameter in their flat buffers."""

    def __init__(self, table: ParameterTable, keys: Sequence[BucketKey]) -> None:
        self.parameter_table = table
        self.keys = tuple(keys)
        self.units = tuple(sorted(unit for key in keys for unit in key))
        self._sizes: dict[BucketKey, int] = {}
        self._units: dict[int, BucketSpan] = {}
        for key in keys:
            offset = 0
            for unit in key:
                start, stop = table.unit_bounds[unit]
                self._units[unit] = BucketSpan(key, offset, offset + stop - start)
                offset += stop - start
            self._sizes[key] = offset

    def size(self, key: BucketKey) -> int:
        return self._sizes[key]

    def of_unit(self, unit: int) -> BucketSpan:
        return self._units[unit]

    def of_parameter(self, index: int) -> BucketSpan:
        """Return the bucket that has parameter `index`, and the parameter's range in its flat buffer."""
        parameter = self.parameter_table.parameters[index]
        unit = self._units[parameter.unit]
        start = unit.start + parameter.start - self.parameter_table.unit_bounds[parameter.unit][0]
        return BucketSpan(unit.bucket, start, start + parameter.stop - parameter.start)
