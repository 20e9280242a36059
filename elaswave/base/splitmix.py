"""Words of 64 bits: mixes them for keys of random numbers, and converts them from and to int64."""

MASK = (1 << 64) - 1


def mix(value: int) -> int:
    """Scramble an integer into 64 bits with splitmix64, https://doi.org/10.1145/2714064.2660195."""
    value = (value + 0x9E3779B97F4A7C15) & MASK
    value = ((value ^ (value >> 30)) * 0xBF58476D1CE4E5B9) & MASK
    value = ((value ^ (value >> 27)) * 0x94D049BB133111EB) & MASK
    return value ^ (value >> 31)


def signed(word: int) -> int:
    """Return the int64 that has the lowest 64 bits of an integer."""
    return (word + 2**63) % 2**64 - 2**63


def unsigned(word: int) -> int:
    return word & MASK
