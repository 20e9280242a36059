"""Mixes the bits of an integer, for keys of random numbers."""

MASK = (1 << 64) - 1


def mix(value: int) -> int:
    """Scramble an integer into 64 bits with splitmix64, https://doi.org/10.1145/2714064.2660195."""
    value = (value + 0x9E3779B97F4A7C15) & MASK
    value = ((value ^ (value >> 30)) * 0xBF58476D1CE4E5B9) & MASK
    value = ((value ^ (value >> 27)) * 0x94D049BB133111EB) & MASK
    return value ^ (value >> 31)
