"""The command `torchrun`, started from a process that has imported the frameworks; see `warm`."""

import sys

from torch.distributed.run import main

if __name__ == "__main__":
    if "--start-method=fork" in sys.argv:
        from support.forked_workers import keep_process_groups

        keep_process_groups()
    main()
