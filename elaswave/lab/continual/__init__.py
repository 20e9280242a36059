"""Continual learning: methods that preserve what earlier tasks have taught, and what is measured of them."""

__all__ = ["binary", "classp", "ewc", "gem", "mnist", "tasks"]
