"""Parts of the elastic Trainer of transformers, which `transformers.py` puts together."""
