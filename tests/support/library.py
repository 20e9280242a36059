"""Classes that count as those of an installed library."""

from collections import defaultdict, deque

__file__ = "/site-packages/library.py"


class Meter:
    def __init__(self, **attributes):
        self.count = 0
        self.sum = 0.0
        vars(self).update(attributes)

    def update(self, value):
        self.count += 1
        self.sum += value


class Window:
    __slots__ = ("count", "values")

    def __init__(self):
        self.count = 0
        self.values = deque(maxlen=3)

    def update(self, value):
        self.count += 1
        self.values.append(value)


class Meters:
    def __init__(self):
        self.by_name = defaultdict(Window)

    def update(self, value):
        self.by_name["loss"].update(value)


class Average:
    """It is too large to be copied in each step."""

    def __init__(self, zeros):
        self.shadow = {"weight": zeros(70_000)}

    def update(self, value):
        self.shadow["weight"] = 0.9 * self.shadow["weight"] + value


class Stream(Meter):
    def __iter__(self):
        yield self.count


class Handle(Meter):
    def __del__(self):
        self.count = -1


class Trainer:
    """As a toolkit's trainer, it has the loop, and an iterator beside its sums and its average."""

    def __init__(self, average):
        self.numbers = iter(range(100))
        self.total = 0.0
        self.average = average

    def train(self, batches, compute, model):
        for batch in batches:
            self.total += compute(batch)
            if self.average is not None:
                self.average.update_parameters(model)


def train(batches, compute):
    """As a toolkit, it has the loop, and sums in its own variables."""
    total = 0.0
    for batch in batches:
        total += compute(batch)
    return total
