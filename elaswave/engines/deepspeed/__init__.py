"""The engine for a stock DeepSpeed engine with ZeRO stage 1 or 2."""

EXPORTS = {
    "checkpoints": "check_folder",
    "engine": "warm_up",
    "settings": "Batch batch_of check_engine overrides_for overrides_of read",
    "training": "Build Training",
}
