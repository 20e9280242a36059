"""The toolkits that the manual lists."""

from toolkits.toolkit import STEPS, WORKERS, Toolkit

FOR_TORCHRUN = {"PET_RDZV_BACKEND": "elaswave", "PET_MAX_RESTARTS": "100"}
# With --multi_gpu, Accelerate starts torchrun, also where there is no GPU.
ACCELERATE = f"accelerate launch --multi_gpu --num_processes={WORKERS} --rdzv_backend=elaswave --max_restarts=100"
TORCHRUN = f"torchrun --nproc-per-node={WORKERS} --rdzv-backend=elaswave --max-restarts=100"
FOR_LIGHTNING = ("accelerate>=1.16,<1.17",)  # its adapter needs that, though these toolkits don't

TOOLKITS = (
    Toolkit(
        name="LLaMA-Factory",
        package="llamafactory",
        release="0.9.5",
        inputs="text",
        command="llamafactory-cli train {recipes}/llamafactory.yaml",
        variables={**FOR_TORCHRUN, "FORCE_TORCHRUN": "1", "NPROC_PER_NODE": str(WORKERS)},
        result="out/adapter_model.safetensors",
    ),
    Toolkit(
        name="ms-swift",
        package="ms-swift",
        release="4.6.0",
        from_pip=("deepspeed",),
        inputs="text",
        command="swift sft {recipes}/swift.yaml",
        variables={**FOR_TORCHRUN, "NPROC_PER_NODE": str(WORKERS)},
        result=f"out/v*/checkpoint-{STEPS}/adapter_model.safetensors",
    ),
    Toolkit(
        name="axolotl",
        package="axolotl",
        release="0.19.0",
        inputs="text",
        command=f"axolotl train {{recipes}}/axolotl.yaml --launcher torchrun -- --nproc_per_node={WORKERS}",
        variables=FOR_TORCHRUN,
        result="out/model.safetensors",
    ),
    Toolkit(
        name="LeRobot",
        package="lerobot",
        release="0.4.4",
        inputs="episodes",
        command=f"""{ACCELERATE} {{bin}}/lerobot-train --dataset.repo_id=local/tiny --dataset.root=data
            --policy.type=diffusion --policy.down_dims=[16,32] --policy.diffusion_step_embed_dim=16 --policy.device=cpu
            --policy.push_to_hub=false --batch_size=4 --num_workers=0
            --steps={STEPS} --save_freq=4 --log_freq=1 --output_dir=out""",
        result="out/checkpoints/last/pretrained_model/model.safetensors",
    ),
    Toolkit(
        name="F5-TTS",
        package="f5-tts",
        release="1.1.22",
        from_pip=("torchcodec==0.11.1",),  # its newest release needs CUDA
        from_conda=("ffmpeg<9",),
        inputs="speech",
        command=f"""{ACCELERATE} src/f5_tts/train/train.py --config-name F5TTS_v1_Base.yaml
            datasets.name=tiny datasets.max_samples=2 datasets.num_workers=1 optim.epochs=3 optim.num_warmup_updates=2
            model.tokenizer=char model.arch.dim=32 model.arch.depth=1 model.arch.heads=1 model.arch.text_dim=16
            model.arch.conv_layers=1 ckpts.logger=null ckpts.log_samples=false ckpts.last_per_updates=4
            ckpts.save_dir=out""",
        result="out/model_last.pt",
    ),
    Toolkit(
        name="GLiNER",
        package="gliner",
        release="0.2.29",
        from_pip=("gliner[training]",),
        inputs="passages",
        command=f"{TORCHRUN} {{recipes}}/train_gliner.py",
        result=f"out/checkpoint-{STEPS}/pytorch_model.bin",
    ),
    Toolkit(
        name="NeuralForecast",
        package="neuralforecast",
        release="3.3.0",
        from_pip=FOR_LIGHTNING,
        inputs="series",
        command=f"{TORCHRUN} {{recipes}}/train_neuralforecast.py",
        result="out/last.ckpt",
    ),
)
