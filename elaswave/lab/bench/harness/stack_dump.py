"""Makes a process that imports this module, and its forks, print all thread stacks to standard error on SIGUSR1."""

import faulthandler
import signal

faulthandler.register(signal.SIGUSR1)
