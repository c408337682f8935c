"""The checks of ``gradientmail selftest``. They run in a process of their own, which a faulty device may kill.

A check takes the device's name, and returns a sentence on what it has seen. Otherwise it raises :class:`CheckFailed` or
:class:`CheckSkipped`.
"""

import hashlib
import json
import math
import os
import socket
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from statistics import mean, median
from typing import Any, Final

import numpy as np

from gradientmail_core.adapters import adapt_model
from gradientmail_core.adapters.description.frozen_fingerprint import HashedTensor, combined_digest, describe_tensors
from gradientmail_core.algorithms.diloco import DiLoCo
from gradientmail_core.events import Event, FragmentAligned
from gradientmail_core.session import Session
from gradientmail_core.tensors.model import FlatArray
from gradientmail_core.tensors.model_formats import AddableModel, Bf16Model
from gradientmail_core.tensors.schema import FragmentLayout, Piece
from gradientmail_core.tools.selftest.job import MAX_LOSS_RATIO, Trained, find_fault, has_trainer
from gradientmail_core.tools.selftest.models import Training, Trials, make_batch

WORKER = [sys.executable, "-m", "gradientmail_core.tools.selftest.checks"]
RESULT_MARK: Final = "gradientmail-selftest "
"""Starts the lines with results, because frameworks print, too."""

SHAPES: Final = {"bias": (3,), "convolution": (5, 3, 3, 3), "large": (4201, 1025), "transposed": (7, 5)}
"""Odd sizes leave later tensors unaligned. The large one exceeds a staging buffer."""

WIDTH = 64
STEPS = 24
SYNC_EVERY = 4
COST_WIDTH: Final = 1024
NODE_SECONDS: Final = 180.0
FINGERPRINTS: Final = 20
"""How often the fingerprint is computed. Threads that share a device kill the process only sometimes."""

MAX_STEP_SECONDS: Final = 0.02
"""A step without a merge takes microseconds. This leaves room for a busy machine."""

MAX_MEMORY_FACTOR: Final = 4
"""The device memory that a session may add, in fp32 copies of the model: one for a merge, and a few temporary."""


class CheckFailed(Exception):
    """The device, or this library on it, doesn't work."""


class CheckSkipped(Exception):
    """The check doesn't apply to this device."""


def open_trials(device: str) -> Trials:
    """Import the framework for ``"cpu"``, ``"cuda"``, ``"mps"`` or ``"mlx"``, and return its maker of test models."""
    if device == "mlx":
        from gradientmail_core.tools.selftest.mlx_models import MlxTrials

        return MlxTrials()
    from gradientmail_core.tools.selftest.torch_models import TorchTrials

    return TorchTrials(device)


# -- copies ------------------------------------------------------------------------------------------------


def check_copies(device: str) -> str:
    """Read, write and add to parameters of all dtypes and layouts while the device is busy, and compare all bits."""
    trials = open_trials(device)
    layout = _make_layout()
    generator = np.random.default_rng(0)
    initial, written, change = (generator.standard_normal(layout.size, np.float32) for _ in range(3))
    for dtype in trials.dtypes:
        module = trials.make_module(_unflatten(initial), dtype)
        model = adapt_model(module)
        out = np.empty(layout.size, np.float32)

        trials.keep_busy()
        model.read(layout, out)
        _require_equal(f"Reading {dtype}", out, _round(initial, dtype))
        if dtype == "bfloat16" and isinstance(model, Bf16Model):
            bits = np.empty(layout.size, np.uint16)
            model.read_bf16(layout, bits)
            widened = (bits.astype(np.uint32) << 16).view(np.float32)
            _require_equal("Reading bfloat16 as bits", widened, _round(initial, dtype))

        trials.keep_busy()
        model.write(layout, written)
        stored = _flatten(trials.read(module))
        expected = _round(written, dtype)
        _require_equal(f"Writing {dtype}", stored, expected)

        if isinstance(model, AddableModel):
            trials.keep_busy()
            rounded_change = _round(change, dtype)
            model.add(layout, rounded_change)
            model.read(layout, out)
            _require_equal(f"Adding to {dtype}", out, _round(expected + rounded_change, dtype))
    return f"{', '.join(trials.dtypes)} are exact, with slices, odd lengths and transposed tensors"


def check_fingerprint(device: str) -> str:
    """Hash a module's frozen parameters many times on a busy device, and compare with the known hash."""
    trials = open_trials(device)
    generator = np.random.default_rng(0)
    values = {f"layer_{i}": _round(generator.standard_normal((129, 255), np.float32), "bfloat16") for i in range(16)}
    known = [HashedTensor(name, array.shape, [array].copy) for name, array in values.items()]
    expected = combined_digest(describe_tensors(known))
    module = trials.make_module(values, "bfloat16", frozen=True)
    for _ in range(FINGERPRINTS):
        trials.keep_busy()
        if adapt_model(module).frozen_fingerprint != expected:
            raise CheckFailed("Frozen parameters get a wrong fingerprint, so other nodes would refuse this one.")
    return f"frozen parameters got the right one {FINGERPRINTS} times"


def _make_layout() -> FragmentLayout:
    """Return the layout of a flat array that holds all tensors of ``SHAPES``, each cut into two slices of rows."""
    pieces = []
    offset = 0
    for name, shape in SHAPES.items():
        for rows in ((0, 1), (1, shape[0])):
            pieces.append(Piece(name, (rows[1] - rows[0], *shape[1:]), offset, rows))
            offset += pieces[-1].elements
    return FragmentLayout(0, tuple(pieces))


def _unflatten(flat: FlatArray) -> dict[str, FlatArray]:
    """Cut a flat array into the tensors of ``SHAPES``, by name."""
    parts = np.split(flat, np.cumsum([math.prod(shape) for shape in SHAPES.values()])[:-1])
    return {name: part.reshape(shape) for (name, shape), part in zip(SHAPES.items(), parts, strict=True)}


def _flatten(values: Mapping[str, FlatArray]) -> FlatArray:
    """Concatenate tensors into one flat array, in the order of their names."""
    return np.concatenate([values[name].ravel() for name in sorted(values)])


def _round(values: FlatArray, dtype: str) -> FlatArray:
    """Round fp32 values to the nearest ones that ``dtype`` can hold, and return them as fp32."""
    if dtype == "bfloat16":
        # NumPy has no bfloat16. This keeps the upper 16 bits, with ties rounded to even.
        bits = values.view(np.uint32)
        rounded = (bits + np.uint32(0x7FFF) + (bits >> 16 & 1)) & np.uint32(0xFFFF0000)
        return rounded.view(np.float32)
    return values.astype(dtype).astype(np.float32)


def _require_equal(action: str, seen: FlatArray, expected: FlatArray) -> None:
    """Raise :class:`CheckFailed` unless two arrays are exactly equal. ``action`` begins the message."""
    wrong = np.flatnonzero(seen != expected)
    if wrong.size:
        at = wrong[0]
        raise CheckFailed(
            f"{action} gave {wrong.size} wrong values, first {seen[at]} instead of {expected[at]} at {at}."
        )


# -- one node ----------------------------------------------------------------------------------------------


def _join(session: Session, training: Training) -> Callable[[FlatArray, FlatArray], float]:
    """Join the session's run, and return a function that trains one batch, counts the step, and returns the loss.

    A PyTorch optimizer is attached to the session. With MLX, the function calls ``session.step()`` itself.
    """
    if training.optimizer is not None:
        session.attach(training.optimizer)
        return training.step
    session.join()

    def step(inputs: FlatArray, targets: FlatArray) -> float:
        loss = training.step(inputs, targets)
        session.step()
        return loss

    return step


def _make_batches(seed: int, count: int = STEPS) -> Iterator[tuple[FlatArray, FlatArray]]:
    """Return an iterator over ``count`` random batches of inputs and targets."""
    generator = np.random.default_rng(seed)
    return (make_batch(generator) for _ in range(count))


def _train_alone(trials: Trials, training: Training, batches: Sequence[tuple[FlatArray, FlatArray]]) -> int:
    """Train the batches as the only node of a temporary run, and return the steps that the session has counted.

    Raises:
        CheckFailed: If the parameters aren't finite afterwards.
    """
    with tempfile.TemporaryDirectory() as folder:
        session = Session(training.model, mailbox=folder, algorithm=DiLoCo(sync_every=SYNC_EVERY), callbacks=[])
        try:
            step = _join(session, training)
            for batch in batches:
                step(*batch)
            steps = session.global_step
            session.close()
        finally:
            session.abort()
    if not np.isfinite(_flatten(trials.read(training.model))).all():
        raise CheckFailed("The parameters are no longer finite.")
    return steps


def check_overflow(device: str) -> str:
    """Force an overflow in fp16, and check that a session doesn't count the step that the gradient scaler skips."""
    trials = open_trials(device)
    batches = list(_make_batches(0, 8))
    if not trials.scales_losses:
        raise CheckSkipped("this framework doesn't scale losses")
    inputs, targets = batches[3]
    batches[3] = inputs, targets * np.float32(1e9)
    for mode in ("scaled", "scaled fused"):
        training = _make_working_training(trials, mode)
        steps = _train_alone(trials, training, batches)
        if steps != len(batches) - 1:
            raise CheckFailed(f"One of {len(batches)} steps overflowed, but {steps} were counted ({mode}).")
    return "a step that overflows in fp16 isn't counted, with a plain and a fused optimizer"


def check_compile(device: str) -> str:
    """Train with a compiled model and optimizer. Every step must count, and merges must reach the compiled code."""
    trials = open_trials(device)
    training = _make_working_training(trials, "compiled")
    batches = list(_make_batches(0))
    steps = _train_alone(trials, training, batches)
    if steps != STEPS:
        raise CheckFailed(f"{steps} of {STEPS} compiled steps were counted.")

    # With all parameters at zero, the output is zero, and the loss is the mean square of the targets.
    model = adapt_model(training.model)
    for layout in DiLoCo().partition.layouts(model.schema, 1):
        model.write(layout, np.zeros(layout.size, np.float32))
    inputs, targets = batches[0]
    if not math.isclose(training.step(inputs, targets), float(np.mean(targets**2)), rel_tol=1e-3):
        raise CheckFailed("The compiled step doesn't use parameters that were written into the model.")
    return f"all {STEPS} compiled steps were counted, and they use merged parameters"


def _make_working_training(trials: Trials, mode: str) -> Training:
    """Build a test network in this ``mode``, train one step without GradientMail, and return it.

    Raises:
        CheckSkipped: If the framework itself fails at that.
    """
    try:
        training = trials.make_training(0, WIDTH, mode=mode)
        training.step(*next(_make_batches(1)))
    except Exception as error:
        raise CheckSkipped(f"it fails without a session, too: {_describe_error(error)}") from error
    return training


def check_cost(device: str) -> str:
    """Measure the time and the device memory that a session adds to a step, and fail if either is too much."""
    trials = open_trials(device)
    training = trials.make_training(0, COST_WIDTH)
    batches = list(_make_batches(0))

    # The peak memory of a step without a session, after a warm-up.
    for batch in batches[:2]:
        training.step(*batch)
    trials.take_peak_bytes()
    training.step(*batches[0])
    plain_peak = trials.take_peak_bytes()

    # The same training with a session.
    seconds = []
    algorithm = DiLoCo(sync_every=STEPS // 2, fragments=1)
    with (
        tempfile.TemporaryDirectory() as folder,
        Session(training.model, mailbox=folder, algorithm=algorithm, callbacks=[]) as session,
    ):
        parameters = sum(tensor.elements for tensor in session.model.schema.tensors)
        for batch in batches:
            training.step(*batch)
            started = time.perf_counter()
            session.step()
            seconds.append(time.perf_counter() - started)
    peak = trials.take_peak_bytes()

    added_bytes = None if peak is None or plain_peak is None else max(peak - plain_peak, 0)
    memory = (
        "the device doesn't report its memory"
        if added_bytes is None
        else f"{added_bytes / 2**20:.1f} MiB of device memory"
    )
    seen = (
        f"with {parameters / 1e6:.1f}M parameters, a session adds {median(seconds) * 1e3:.2f} ms to a usual step and "
        f"{max(seconds) * 1e3:.1f} ms to the slowest; {memory}"
    )
    if median(seconds) > MAX_STEP_SECONDS or (added_bytes or 0) > MAX_MEMORY_FACTOR * 4 * parameters:
        raise CheckFailed(f"That is too much: {seen}.")
    return seen


# -- several processes -------------------------------------------------------------------------------------


def check_nodes(device: str) -> str:
    """Train two nodes in separate processes through a directory. They must learn, and end with equal weights."""
    return f"two nodes {_check_shared_training([[*WORKER, device, 'node']] * 2, results=2)}"


def check_ranks(device: str) -> str:
    """Train a node with a process for each GPU under torchrun, together with a node of one process.

    All must learn, and end with equal weights. On a CPU, torchrun gets two processes.
    """
    count = open_trials(device).processes
    if count < 2:
        raise CheckSkipped("it needs several GPUs and torchrun")
    if os.name == "nt":
        raise CheckSkipped("torchrun needs libuv, which PyTorch for Windows lacks")
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
    torchrun = [sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={count}", "--no-python"]
    torchrun += ["--master-addr=127.0.0.1", f"--master-port={port}"]
    commands = [[*torchrun, *WORKER, device, "node"], [*WORKER, device, "node"]]
    return f"{count} processes under torchrun and a second node {_check_shared_training(commands, results=count + 1)}"


def check_job(device: str) -> str:
    """Let two nodes share an unchanged trainer's steps through ``gradientmail run``.

    Each sample must be trained once, the loss must fall, and both nodes must end with equal weights.
    """
    if not has_trainer(device):
        raise CheckSkipped("it needs mlx-lm" if device == "mlx" else "it needs transformers or Lightning")
    with tempfile.TemporaryDirectory() as mailbox:
        run = [
            sys.executable,
            "-m",
            "gradientmail_core.tools.cli.main",
            "run",
            mailbox,
            "--min-nodes=2",
            "--prefer=speed",
        ]
        reports = _collect_results([[*run, "--", *WORKER, device, "trainer"]] * 2, results=2)
    first, second = (Trained(*report) for report in reports)
    if fault := find_fault(first, second):
        raise CheckFailed(fault)
    return f"two nodes of {first.trainer} trained each sample once, and ended with equal weights"


def _collect_results(commands: Sequence[Sequence[str]], results: int) -> list[Any]:
    """Run the commands side by side, and return the JSON reports that they write.

    Each command gets two more arguments: a shared folder for the reports, and ``node=`` with its own index.

    Args:
        results: The number of JSON files to expect.

    Raises:
        CheckFailed: If there are fewer, because a process has failed or the time was up.
    """
    with tempfile.TemporaryDirectory() as folder:
        log = Path(folder, "log")
        with log.open("w") as file:
            nodes = [
                subprocess.Popen([*command, folder, f"node={seed}"], stdout=file, stderr=file)
                for seed, command in enumerate(commands)
            ]
        codes = _wait_for_nodes(nodes)
        reports = [json.loads(path.read_text("utf-8")) for path in Path(folder).glob("*.json")]
        if len(reports) < results:
            is_late = None in codes and not any(codes)
            problem = f"didn't finish in {NODE_SECONDS:.0f} s" if is_late else f"ended with the codes {codes}"
            raise CheckFailed(f"The nodes {problem}:\n{log.read_text('utf-8', 'replace')[-3000:]}")
    return reports


def _check_shared_training(commands: Sequence[Sequence[str]], results: int) -> str:
    """Run the nodes' commands, check that they merged, learned and ended with equal weights, and describe the result.

    Args:
        results: The number of processes, each of which writes a report.

    Raises:
        CheckFailed: If any of that isn't so.
    """
    reports = _collect_results(commands, results)
    first_loss = mean(report["first"] for report in reports)
    last_loss = mean(report["last"] for report in reports)
    if len({report["weights"] for report in reports}) > 1:
        raise CheckFailed("The processes ended with different weights.")
    if {report["steps"] for report in reports} != {STEPS} or not any(report["merges"] for report in reports):
        raise CheckFailed(f"The nodes didn't merge their {STEPS} steps: {reports}")
    if not last_loss < MAX_LOSS_RATIO * first_loss:
        raise CheckFailed(f"The loss didn't fall enough: from {first_loss:.3f} to {last_loss:.3f}.")
    return f"ended with equal weights; the loss fell from {first_loss:.3f} to {last_loss:.3f}"


def _wait_for_nodes(nodes: Sequence["subprocess.Popen[bytes]"]) -> list[int | None]:
    """Wait until a process has failed, all have ended, or the time is up. Then terminate the remaining ones.

    Returns:
        The exit codes, with None for each process that was still running.
    """
    deadline = time.monotonic() + NODE_SECONDS
    codes = [node.poll() for node in nodes]
    try:
        while None in codes and not any(codes) and time.monotonic() < deadline:
            time.sleep(0.1)
            codes = [node.poll() for node in nodes]
    finally:
        for node in nodes:
            node.terminate()  # torchrun then ends its processes
            node.wait()
    return codes


def train_node(device: str, folder: str, seed: int) -> None:
    """Train a small network as one process of a run with two nodes, and write its losses and weights' hash as JSON.

    Args:
        folder: Holds the run's mailbox, and gets the JSON file.
        seed: The node's number, which seeds its model and its batches.
    """
    trials = open_trials(device)
    rank = os.environ.get("RANK")
    training = trials.make_training(seed, WIDTH, mode="plain" if rank is None else "ranks")
    events: list[Event] = []
    algorithm = DiLoCo(sync_every=SYNC_EVERY, fragments=2, overlap_steps=0, quorum_size=2)
    session = Session(
        training.model,
        mailbox=Path(folder, "run"),
        algorithm=algorithm,
        min_nodes=2,
        sigterm=False,
        callbacks=[events.append],
    )
    step = _join(session, training)
    losses = [step(*batch) for batch in _make_batches(1000 * seed + int(rank or 0))]
    steps = session.global_step
    session.close()
    report = {
        "first": losses[0],
        "last": mean(losses[-SYNC_EVERY:]),
        "steps": steps,
        "merges": sum(isinstance(event, FragmentAligned) and event.participants > 1 for event in events),
        "weights": hashlib.sha256(_flatten(trials.read(training.model)).tobytes()).hexdigest(),
    }
    Path(folder, f"{seed}-{rank}.json").write_text(json.dumps(report), "utf-8")


def train_job(device: str, folder: str, number: int) -> None:
    """Train the self-test's job with mlx-lm, transformers or Lightning, and write the result to ``folder`` as JSON.

    Args:
        number: The node's number, which names the file.
    """
    # With several GPUs, the Trainer would make fewer steps of larger batches.
    os.environ["CUDA_VISIBLE_DEVICES"] = os.environ.get("CUDA_VISIBLE_DEVICES", "0").partition(",")[0]
    if device == "mlx":
        from gradientmail_core.tools.selftest.mlx_job import train
    else:
        from gradientmail_core.tools.selftest.torch_job import train
    trained = train(device, tempfile.mkdtemp(dir=folder))
    Path(folder, f"{number}.json").write_text(json.dumps(trained), "utf-8")


# -- the process -------------------------------------------------------------------------------------------

CHECKS: Final[Mapping[str, Callable[[str], str]]] = {
    "device": lambda device: open_trials(device).describe(),
    "copies": check_copies,
    "fingerprint": check_fingerprint,
    "overflow": check_overflow,
    "compile": check_compile,
    "cost": check_cost,
    "nodes": check_nodes,
    "job": check_job,
    "ranks": check_ranks,
}


def run_check(name: str, device: str) -> tuple[str, str]:
    """Run the check with this name on a device, and turn any exception into a result.

    Returns:
        The grade, which is ``"ok"``, ``"skipped"`` or ``"failed"``, and the check's observation or error.
    """
    try:
        return "ok", CHECKS[name](device)
    except CheckSkipped as reason:
        return "skipped", str(reason)
    except CheckFailed as failure:
        return "failed", str(failure)
    except Exception as error:
        places = "".join(traceback.format_tb(error.__traceback__, limit=-3)) if name != "device" else ""
        return "failed", f"{_describe_error(error)}\n{places}".rstrip()


def _describe_error(error: Exception) -> str:
    """Return an exception's type and the first 300 characters of its message, in one line."""
    return f"{type(error).__name__}: {' '.join(str(error).split()):.300}"


def main(device: str, *arguments: str) -> None:
    """The entry point of the self-test's child processes.

    Args:
        arguments: The names of the checks to run, whose results are printed as marked lines of JSON. Or ``node`` or
            ``trainer``, a folder and ``node=NUMBER``, to train as one of a check's nodes.
    """
    train = {"node": train_node, "trainer": train_job}.get(arguments[0])
    if train is not None:
        train(device, arguments[1], int(arguments[2].removeprefix("node=")))
        return
    for name in arguments:
        print(f"\n{RESULT_MARK}{json.dumps(run_check(name, device))}", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
