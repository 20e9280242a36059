"""For a process that forks the workers of many jobs: replaces the functions that change files once, for all of them.

Each late worker would do it by going through all modules, which copies 14,000 pages of the process that it shares.
"""

from elaswave.launch.seal import process

process.install_guards()
