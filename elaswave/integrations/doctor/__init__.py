"""`elaswave doctor SCRIPT`: runs a script under torchrun and under ElasWave, and compares."""
