"""Settings of a job: `schema` lists them, `loading` reads them from TOML files and command lines."""

# ruff: noqa: F401  these are the names for others

from elaswave.config.loading import check_file, check_paths, from_mapping, load, load_command, read_toml, settings_in
from elaswave.config.schema import (
    DENORMALS_MARK,
    ENDLESS,
    ENGINE,
    FILE_SOURCES,
    LOOP,
    MODELS,
    OPTIMIZERS,
    SOURCES,
    Collectives,
    Config,
    Data,
    Decay,
    Denormals,
    Dvfs,
    DvfsBackend,
    Elasticity,
    Model,
    Numerics,
    Optimizer,
    Parallelism,
    PolicyName,
    Precision,
    Rates,
    Schedule,
    ScriptState,
    Snapshot,
    SnapshotMode,
    Training,
    Transport,
    ZeroLayout,
)
