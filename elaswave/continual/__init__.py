"""Continual learning: methods that preserve what earlier tasks have taught, and what is measured of them."""
