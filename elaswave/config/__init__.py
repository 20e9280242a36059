"""Settings of a job: `schema` joins their sections, `loading` reads them from TOML files and command lines."""

# ruff: noqa: F401  these are the names for others

from elaswave.config.elasticity import Collectives, Elasticity, ScriptState, Transport
from elaswave.config.layers import Dvfs, DvfsBackend, Parallelism, PolicyName, Schedule, Snapshot, ZeroLayout
from elaswave.config.loading import check_file, from_mapping, load, load_command, load_job, read_toml, settings_in
from elaswave.config.schema import Config
from elaswave.config.training import (
    DEEPSPEED_MODEL_NAME,
    DENORMALS_MARK,
    ENDLESS,
    FILE_SOURCES,
    LOOP_MODEL_NAME,
    MODELS,
    OPTIMIZERS,
    SOURCES,
    Data,
    Decay,
    Denormals,
    Model,
    Numerics,
    Optimizer,
    Precision,
    Rates,
    Training,
)
