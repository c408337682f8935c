"""Describes a planned training: its model, machines, connection and store."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

from gradientmail_core.algorithms.default_codec import MAX_EXACT_PARAMETERS
from gradientmail_core.mailbox.prices import AZURE, B2, GCS, HUGGING_FACE, OWN_STORE, R2, S3, UNKNOWN_STORE, Prices
from gradientmail_core.protocol.upload_compression import SPEEDS_BY_WIDTH
from gradientmail_core.tensors.zstd_compression import is_worth_compressing

INITIAL_BITS = {"F32": 26.6, "BF16": 10.7}
"""The bits for each parameter of a model that was saved in this format, after lossless compression for the upload."""
COPY_SHARES = {"F32": 0.835, "BF16": 0.68}
"""The share of a later fp32 copy of the model that remains after compression, by the format that it began in.

Measured on normal weights after 100 changes of a thousandth of their size, with two bits. Weights that began in bf16
still end in zeros then.
"""

USUAL_LATENCY = 0.03
LATENCIES: Mapping[Prices, tuple[float, float]] = {R2: (0.12, 0.2)}
"""The seconds of a read and of a write that a plan assumes, for stores that are known to be slower than usual."""

EXAMPLE_URLS: Mapping[Prices, str] = {
    S3: "s3://my-bucket/run-1",
    R2: "s3://my-bucket/run-1?endpoint_url=https://ACCOUNT.r2.cloudflarestorage.com",
    B2: "s3://my-bucket/run-1?endpoint_url=https://s3.REGION.backblazeb2.com",
    GCS: "gs://my-bucket/run-1",
    AZURE: "az://my-container/run-1",
    HUGGING_FACE: "hf://buckets/NAME/my-bucket/run-1",
    UNKNOWN_STORE: "s3://my-bucket/run-1?endpoint_url=https://HOST",
    OWN_STORE: "/shared/run-1",
}


@dataclass(frozen=True, slots=True)
class PlanRequest:
    """Describes a training whose time and price are to be predicted: its model, machines, connection and store.

    All times are in seconds.

    Attributes:
        parameters: The number of trained parameters.
        bandwidth: Each machine's connection, in bytes per second.
        latency: The latency of a read, and of a write unless ``write_latency`` is set.
        steps: The length of the training.
        mtbf: The mean time for which a machine runs before it is lost; None if no machine is.
        down: The time until a lost machine is replaced.
        max_cost: The budget in dollars for each node and day, at the store's ``prices``.
        url: The mailbox to show in example code.
        dtype: The precision with which the trained parameters begin.
        slowdown: How many times slower the processor is than the reference in ``processor.py``.
        eval_every: The steps between two evaluations; 0 if there are none.
        eval_seconds: The time of one evaluation on one machine.
    """

    parameters: int
    nodes: int
    bandwidth: float
    latency: float = USUAL_LATENCY
    step_seconds: float = 1.0
    steps: int = 20_000
    mtbf: float | None = None
    down: float = 60.0
    prices: Prices = field(default_factory=lambda: S3)
    max_cost: float | None = None
    url: str = ""
    trains_on_cpu: bool = False
    dtype: Literal["F32", "BF16"] = "F32"
    is_lora: bool = False
    slowdown: float = 1.0
    write_latency: float | None = None
    eval_every: int = 0
    eval_seconds: float = 0.0

    @property
    def round_trip_seconds(self) -> float:
        """The latency of a write, and of the read by which another machine learns of it."""
        return self.latency + max(self.write_latency or 0.0, self.latency)

    @property
    def up_share(self) -> float:
        """The part of the time in which a machine is up."""
        return 1.0 if self.mtbf is None else self.mtbf / (self.mtbf + self.down)

    @property
    def settings_name(self) -> str:
        """The label in tables for a run with default settings: its budget, or "no settings" if it has none."""
        return "no settings" if self.max_cost is None else f"max_cost={self.max_cost:g}/day"

    @property
    def evaluations(self) -> int:
        return self.steps // self.eval_every if self.eval_every else 0

    @property
    def initial_bits(self) -> float:
        """The stored bits for each parameter of the initial model. Half of a new LoRA adapter consists of zeros."""
        return INITIAL_BITS[self.dtype] / (2 if self.is_lora else 1)

    @property
    def copy_share(self) -> float:
        """The share of the bytes of a full copy of the model that remains after compression.

        It is 1 for small models, which need no such copies, and on fast links, which need no compression.
        """
        if self.parameters <= MAX_EXACT_PARAMETERS or not is_worth_compressing(self.bandwidth, SPEEDS_BY_WIDTH[4]):
            return 1.0
        return COPY_SHARES["F32" if self.is_lora else self.dtype]


def make_code(request: PlanRequest) -> str:
    """Return example code for the planned run: the Lightning strategy with its mailbox and its budget."""
    url = request.url or EXAMPLE_URLS[request.prices.with_provider(0.0, 0.0)]
    budget = f', max_cost="{request.max_cost:g}/day"' if request.max_cost is not None else ""
    return f"GradientMailStrategy(mailbox={json.dumps(url, ensure_ascii=False)}{budget})"
