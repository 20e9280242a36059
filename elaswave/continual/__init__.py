"""Continual learning: methods that learn tasks one after another, without forgetting the earlier ones.

Begin with one of these two files. `docs/continual.md` shows both in a job.

- `classp.py`: CLASSP, an optimizer that needs no task boundaries.
- `ewc.py`: elastic weight consolidation (EWC), a penalty beside any optimizer. `fisher.py` measures its importances,
  `lora.py` applies it to LoRA adapters, and `ewc_trainer.py` to the Trainer of transformers.

Further methods are `gem.py` (gradient episodic memory), `binary.py` (weights of +1 and -1) and `generator.py` (an image
generator learns a style from words). `tasks.py` and `mnist.py` have small task sequences, and the metrics of
forgetting. `shards.py` lets a method treat sharded and unsharded parameters alike.
"""
