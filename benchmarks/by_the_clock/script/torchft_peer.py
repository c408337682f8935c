"""torchft's Streaming DiLoCo. Each machine is a replica group with a ``torchrun`` of its own."""

import contextlib
import os
from collections.abc import Iterator
from datetime import timedelta
from typing import Any, Final

import torch
from torchft import Manager, ProcessGroupGloo  # type: ignore[import-not-found]
from torchft.coordination import LighthouseServer  # type: ignore[import-not-found]
from torchft.local_sgd import DiLoCo  # type: ignore[import-not-found]

from benchmarks.by_the_clock.script.job import Job
from benchmarks.by_the_clock.script.methods import FRAGMENTS, METHODS
from benchmarks.by_the_clock.script.settings import Settings
from benchmarks.by_the_clock.script.traffic import count_words

TIMEOUT: Final = timedelta(minutes=10)
# The outer optimizer is that of the DiLoCo paper and of torchft's example.
OUTER_RATE: Final = 0.7
OUTER_MOMENTUM: Final = 0.9
KEPT_SHARE: Final = 0.5
"""The weight of a machine's own parameters when an average arrives, as in the Streaming DiLoCo paper."""
QUORUM_TICK_MILLISECONDS: Final = 10
"""Training waits for each quorum, so the default of 100 would cost time."""


class _PaddedGroup(ProcessGroupGloo):  # type: ignore[misc]
    """All-reduces a fixed number of words in place of any tensor."""

    def __init__(self, words: int) -> None:
        super().__init__(TIMEOUT)
        self._words = torch.zeros(words)

    def allreduce(self, tensors: object, options: object) -> Any:
        return super().allreduce([self._words], options)


@contextlib.contextmanager
def run_diloco(job: Job, settings: Settings, machine: int) -> Iterator[None]:
    """Let the job's optimizer steps average the model. The first machine also runs the lighthouse.

    With a sleeping job, torchft gets fragments of one number, and sends as many bytes as for the model's. So its
    quorums and waits are real, and the outer step costs nothing, as on a GPU.

    Raises:
        RuntimeError: If a round has failed, which torchft only logs.
    """
    method = METHODS[settings.method]
    machines = len(settings.speeds)
    parameters = list(job.trained.values())
    if settings.is_real:
        group = ProcessGroupGloo(TIMEOUT)
        fragments = [torch.nn.ParameterList(parameters[start::FRAGMENTS]) for start in range(FRAGMENTS)]
    else:
        group = _PaddedGroup(count_words(method, (parameter.shape for parameter in parameters)) // FRAGMENTS)
        fragments = [torch.nn.ParameterList([torch.zeros(1)]) for _ in range(FRAGMENTS)]
    with contextlib.ExitStack() as stack:
        if machine == 0:
            address = os.environ["TORCHFT_LIGHTHOUSE"].removeprefix("http://")
            stack.callback(LighthouseServer(address, machines, quorum_tick_ms=QUORUM_TICK_MILLISECONDS).shutdown)
        manager = Manager(
            group,
            load_state_dict=None,
            state_dict=None,
            min_replica_size=machines,
            use_async_quorum=False,
            timeout=TIMEOUT,
            quorum_timeout=TIMEOUT,
            replica_id=f"machine_{machine}",
            hostname=os.environ["MASTER_ADDR"],
            init_sync=False,  # all machines load the same weights, so the start sends none
        )
        stack.callback(manager.shutdown, wait=False)
        outer = [torch.optim.SGD(part.parameters(), OUTER_RATE, OUTER_MOMENTUM, nesterov=True) for part in fragments]
        with DiLoCo(
            manager,
            fragments,
            job.optimizer,
            outer,
            sync_every=method.period,
            use_bucketization=True,  # one message for a fragment, not one for each tensor
            fragment_sync_delay=method.cycle // 2,  # training continues while it travels, as in torchft's example
            fragment_update_alpha=KEPT_SHARE,
        ):
            yield
        if manager.current_step() != settings.steps // method.cycle:
            raise RuntimeError(f"torchft has committed only {manager.current_step()} rounds.")
