"""Metrics of a live job for Prometheus, named after https://prometheus.io/docs/practices/naming/."""

from collections.abc import Iterable, Sequence
from statistics import fmean

from elaswave.errors import LaunchError
from elaswave.reports.live_run import LiveRun

MTTR_BOUNDS_S = (0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 30.0, 60.0, 300.0)


def metrics_text(run: LiveRun, name: str, *, over: bool = False) -> bytes:
    """Return all metrics in Prometheus' text format, labelled with the run's name. Needs `prometheus-client`.

    `over` says that none of the run's processes is left.
    """
    try:
        from prometheus_client import CollectorRegistry, generate_latest
        from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
    except ImportError:
        raise LaunchError("metrics need prometheus-client: pip install '.[viz]' in ElasWave's clone") from None

    class Collector:
        def collect(self) -> Iterable[Metric]:
            """Yield the run's gauges and counters that have a value, and the histogram of its recovery times."""
            for kind, metrics in ((GaugeMetricFamily, _gauges(run, over=over)), (CounterMetricFamily, _counters(run))):
                for metric, about, value in metrics:
                    if value is not None:
                        family = kind(f"elaswave_{metric}", about, labels=["run"])
                        family.add_metric([name], value)
                        yield family
            about = "From a fault to the slowest survivor's next committed step."
            mttr = HistogramMetricFamily("elaswave_mttr_seconds", about, labels=["run"])
            mttr.add_metric([name], _buckets(run.mttrs_s), sum(run.mttrs_s))
            yield mttr

    registry = CollectorRegistry()
    registry.register(Collector())
    return generate_latest(registry)


def _counters(run: LiveRun) -> list[tuple[str, str, int]]:
    """Return the name, help text and present value of each Prometheus counter."""
    return [
        ("steps", "Steps committed.", run.step),
        ("rechecked_batches", "Batches that a second worker has computed, with the same result.", run.rechecked),
        ("wrong_results", "Results that have differed between workers.", run.wrong_results),
    ]


def _gauges(run: LiveRun, *, over: bool) -> list[tuple[str, str, float | None]]:
    """Return the name, help text and present value of each gauge; the value is None if it isn't known."""
    snapshot_bytes = sum(run.rank_states[rank].copied_bytes for rank in run.ranks)
    peak_bytes = max((rank_state.device_bytes for rank_state in run.members if rank_state.device), default=None)
    totals = [rank_state.device_total for rank_state in run.members if rank_state.device_total]
    busy = [rank_state.device_busy for rank_state in run.members if rank_state.device_busy is not None]
    return [
        ("members", "Workers of the newest view that train.", run.num_training),
        ("view_epoch", "Number of the newest view.", run.epoch),
        ("paused", "1 while the job waits for workers.", float(run.is_waiting)),
        ("spares", "Spares that are ready.", 0 if over else run.num_spares),
        ("loss", "Loss of the newest step.", run.loss),
        ("tokens_per_second", "Tokens per second over the last steps.", run.tokens_per_s),
        ("steps_per_second", "Steps per second over the last seconds.", run.rate_meter.steps_per_s),
        ("step_seconds", "Usual step time.", run.step_s),
        ("goodput_ratio", "Share of the time since the first step that no failure or join has cost.", run.goodput),
        ("copied_bytes", "Bytes sent to neighbours for snapshots of the newest step.", snapshot_bytes),
        ("device_bytes", "Highest peak memory of any worker's accelerator.", peak_bytes),
        ("device_total_bytes", "Memory of the smallest accelerator of a worker.", min(totals, default=None)),
        ("device_busy_ratio", "Mean utilization of the accelerators.", fmean(busy) / 100 if busy else None),
        ("checkpoint_step", "Step of the newest checkpoint on disk.", run.checkpoint_step),
    ]


def _buckets(seconds: Sequence[float]) -> list[tuple[str, float]]:
    """Count recovery times into the cumulative buckets of a Prometheus histogram, each named by its upper bound."""
    bounds = {f"{bound:g}": bound for bound in MTTR_BOUNDS_S} | {"+Inf": float("inf")}
    return [(name, float(sum(value <= bound for value in seconds))) for name, bound in bounds.items()]
