"""A batch has the same bits on any worker, so a second one finds wrong results: who checks whom, and what follows."""
