"""The result of one part of the bench, and the scores of its contenders."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

import numpy as np

from elaswave.continual.tasks import Interval, interval, paired, scores
from elaswave.lab.bench.continual_learning import perceptrons
from elaswave.lab.bench.harness.result import Result, summary, values_by_contender


@dataclass(slots=True, kw_only=True)
class Experiment(Result):
    """The result of one part of the bench. Its contenders' names include the part, as all parts form one result."""

    about: str
    accuracies: dict[str, Interval] = field(default_factory=dict)  # contender -> mean over tasks at the end
    matrices: dict[str, Sequence[Sequence[float]]] = field(default_factory=dict)  # (tasks, tasks) mean accuracies


def score_contenders(
    name: str,
    about: str,
    settings: Mapping[str, Any],
    runs: Mapping[str, Sequence[perceptrons.Run]],
    baseline: str = perceptrons.CLASSP_FREE,
    **config: Any,
) -> tuple[Experiment, dict[str, float]]:
    """Score all contenders' runs on one stream of tasks, and compare each with the `baseline`, seed by seed.

    Args:
        about: a sentence that describes the experiment on the result's page.
        settings: each contender's settings, as a dataclass.
        runs: each contender's runs, with the seeds in the same order.
        config: further values to record in the experiment's config.

    Returns:
        The experiment, and the champion's lead in accuracy over each contender, in percentage points.
    """
    as_dicts = {method: asdict(setting) for method, setting in settings.items()}
    intervals = {}
    experiment = Experiment(bench=name, about=about, config={"settings": as_dicts, "intervals": intervals, **config})
    by_seed = [dict(zip(runs, seed_runs, strict=True)) for seed_runs in zip(*runs.values(), strict=True)]
    by_contender = values_by_contender(
        [{method: scores(run.matrix, run.untrained) for method, run in seed_runs.items()} for seed_runs in by_seed]
    )
    leads = {}
    lead_key = f"{baseline.partition(',')[0].lower()}_ahead"
    for contender, figures in by_contender.items():
        accuracy = interval(figures["accuracy"])
        lead = paired(by_contender[baseline]["accuracy"], figures["accuracy"])
        intervals[contender] = {"mean": accuracy.mean, "half_width": accuracy.half_width}
        intervals[contender] |= {lead_key: lead.mean, f"{lead_key}_half_width": lead.half_width}
        if isinstance(setting := settings[contender], perceptrons.Setting):
            figures["state_multiple"] = [perceptrons.state_multiple(setting, len(runs[contender][0].matrix))]
        comparison = "" if contender == baseline else f"; {baseline} ahead by {lead}"
        experiment.notes.append(f"{name}: {contender}: accuracy {accuracy}{comparison}")
        experiment.accuracies[contender] = accuracy
        leads[contender] = 100 * lead.mean
        experiment.matrices[contender] = np.mean([run.matrix for run in runs[contender]], 0).tolist()
    experiment.contenders |= summary({f"{name}: {contender}": figures for contender, figures in by_contender.items()})
    return experiment, leads
