"""A script has imported its libraries in Python's fork server; pytest hasn't, so each loader's process would."""

import multiprocessing

multiprocessing.set_forkserver_preload(["pytest", "datasets", "elaswave.script.data.batches", "support.alone"])
