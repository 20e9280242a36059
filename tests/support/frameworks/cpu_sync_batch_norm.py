"""Lets torch's own SyncBatchNorm run on CPUs, for inputs with two dimensions: it lacks only kernels there."""

from unittest import mock

import torch

library = torch.library.Library("aten", "IMPL")
torch.nn.parallel.DistributedDataParallel._passing_sync_batchnorm_handle = lambda *_: None


def kernel(function):
    library.impl(function.__name__, function, "CPU")


@kernel
def batch_norm_stats(x, eps):
    return x.mean(0), (x.var(0, correction=0) + eps).rsqrt()


@kernel
def batch_norm_gather_stats_with_counts(x, means, inverse_deviations, running_mean, running_var, momentum, eps, counts):
    shares = (counts / counts.sum())[:, None]
    mean = (shares * means).sum(0)
    variance = (shares * (inverse_deviations**-2 - eps + (means - mean) ** 2)).sum(0)
    running_mean.lerp_(mean, momentum)
    running_var.lerp_(variance * counts.sum() / (counts.sum() - 1), momentum)
    return mean, (variance + eps).rsqrt()


@kernel
def batch_norm_elemt(x, weight, bias, mean, inverse_deviation, eps):
    return (x - mean) * inverse_deviation * weight + bias


@kernel
def batch_norm_backward_reduce(gradient, x, mean, inverse_deviation, *_):
    products = (gradient * (x - mean)).sum(0)
    return gradient.sum(0), products, products * inverse_deviation, gradient.sum(0)


@kernel
def batch_norm_backward_elemt(gradient, x, mean, inverse_deviation, weight, sums, products, counts):
    through_statistics = (sums + (x - mean) * inverse_deviation**2 * products) / counts.sum()
    return (gradient - through_statistics) * inverse_deviation * weight


class SyncBatchNorm(torch.nn.SyncBatchNorm):
    def forward(self, x):
        with mock.patch.object(torch._C, "_get_privateuse1_backend_name", return_value="cpu"):
            return super().forward(x)
