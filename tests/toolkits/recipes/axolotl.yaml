base_model: model
datasets:
  - path: data/sums.jsonl
    type: alpaca
dataset_num_proc: 1
sequence_len: 512
sample_packing: true
attn_implementation: sdpa
dataloader_num_workers: 0
dataloader_pin_memory: false
micro_batch_size: 1
gradient_accumulation_steps: 1
optimizer: adamw_torch
learning_rate: 0.001
max_steps: 12
save_steps: 4
logging_steps: 1
output_dir: out
seed: 1
bf16: false
fp16: false
# Without FSDP, axolotl loads the model onto the GPU of its rank, even if there is none.
fsdp_version: 1
fsdp_config:
  auto_wrap_policy: TRANSFORMER_BASED_WRAP
  transformer_layer_cls_to_wrap: Qwen2DecoderLayer
  state_dict_type: FULL_STATE_DICT
  reshard_after_forward: true
