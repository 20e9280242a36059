"""Imported only by the fork server of `multiprocessing`, from which a worker's loaders get their processes.

They end with it, so it must outlast a signal to the whole job as they do; see `child_signals`.
"""

import os

from elaswave.launch.worker import child_signals

child_signals.ignore_signals_shared_with(child_signals.signal_log_of(os.getppid()))
