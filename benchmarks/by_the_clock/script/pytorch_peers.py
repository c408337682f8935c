"""PyTorch's own ways to train on several machines: DDP with its hooks, and local SGD.

A real job runs PyTorch's code throughout. A sleeping job sends as many bytes through gloo at the same moments, but
leaves out the casts, products and copies, which would take a GPU almost no time.
"""

from collections.abc import Callable
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.distributed.algorithms.model_averaging.utils import average_parameters
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel

from benchmarks.by_the_clock.script.job import Job
from benchmarks.by_the_clock.script.methods import METHODS, PLAIN_STEPS, Method
from benchmarks.by_the_clock.script.settings import Settings
from benchmarks.by_the_clock.script.traffic import LEAST_COMPRESSION, count_words

BUCKET_MEGABYTES: Final = 4
"""About one layer of the adapter, so that the link starts early. The default of 25 suits links with more latency."""
ONE_BUCKET_MEGABYTES: Final = 1000
"""For real jobs, whose time doesn't count. Over gloo, PowerSGD's callbacks of several buckets can block each other."""


def wrap_in_ddp(job: Job, settings: Settings) -> DistributedDataParallel:
    """Return the job as a module whose backward pass averages the gradients."""
    method = METHODS[settings.method]
    ddp = DistributedDataParallel(
        job,
        init_sync=False,  # all machines load the same weights, so the start sends none
        gradient_as_bucket_view=True,  # saves two copies in each step
        bucket_cap_mb=ONE_BUCKET_MEGABYTES if settings.is_real else BUCKET_MEGABYTES,
    )
    if not settings.is_real:
        ddp.register_comm_hook(None, _BucketSender(method).send)
    elif method.kind == "fp16":
        ddp.register_comm_hook(None, default_hooks.fp16_compress_hook)
    elif method.kind == "powersgd":
        state = powerSGD_hook.PowerSGDState(None, method.rank, PLAIN_STEPS, LEAST_COMPRESSION)
        ddp.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return ddp


class _BucketSender:
    """A hook for DDP that all-reduces as much of each bucket as the method's own hook would send."""

    def __init__(self, method: Method) -> None:
        self._method = method
        self._step = 0

    def send(self, state: object, bucket: dist.GradBucket) -> Future[Tensor]:  # type: ignore[name-defined]
        buffer: Tensor = bucket.buffer()
        is_plain = self._method.kind == "powersgd" and self._step < PLAIN_STEPS
        words = len(buffer) if is_plain else count_words(self._method, (part.shape for part in bucket.gradients()))
        if bucket.is_last():
            self._step += 1
        work: Any = dist.all_reduce(buffer[:words], async_op=True)

        def finish(sent: Future[Any]) -> Tensor:
            sent.wait()  # raises gloo's error
            return buffer

        averaged: Future[Tensor] = work.get_future().then(finish)
        return averaged


def make_averager(job: Job, settings: Settings) -> Callable[[], object]:
    """Return the function with which local SGD averages the trained parameters.

    It is that of PyTorch's ``PeriodicModelAverager``. Accelerate's ``LocalSGD`` would also send the frozen weights.
    """
    parameters = list(job.trained.values())
    if settings.is_real:
        world: Any = dist.group.WORLD
        return lambda: average_parameters(iter(parameters), world)
    words = torch.zeros(count_words(METHODS[settings.method], (parameter.shape for parameter in parameters)))
    return lambda: dist.all_reduce(words)
