"""The engine for models made of layers: pipeline stages, and optimizer state that is sharded over the workers.

A recovery distributes the layers anew, and computes only what is missing of the interrupted step.
"""

EXPORTS = {
    "build": "MicroBatches Schedule build_stage optimizer_maker schedule_of",
    "data.dataset": "Dataset build_dataset",
    "data.microbatch": "permute",
    "data.tokens": "check_tokens find_texts is_text wrapper_format",
    "dvfs.build": "NOMINAL_MHZ Simulated",
    "engine": "LayersEngine operations_of",
    "handles": "Attempt ModelHandle OptimizerHandle",
    "models.build": "adapt build_model penalty",
    "models.shape": "shape_of",
    "models.transformer": "GPT KeyedDropout LayerSpec MaskSource StreamUser set_streams use_keyed_dropouts",
    "pipeline.copies": "copy_of",
    "pipeline.counting": "LossSum",
    "pipeline.executor": "Executor Operation",
    "pipeline.layers": "Layers",
    "pipeline.stage": "Stage",
    "pipeline.table": "Parameter",
    "planner.dataflow": "path_through",
    "planner.estimate": "Cost JobSize after_loss ddp fits fsdp sharded whole workers_needed",
    "planner.frequency": "AvailableClocks ClockProfile Clocks choose clocks_of profile_of",
    "planner.plan": "Leg PASSES Plan Task buckets cut fractions",
    "planner.scheduler": "POLICIES Policy check_stages describe_changes make_plan",
    "planner.timetable": "Op plan_timetable",
    "sharded_state": "holders_of",
}
