"""One of two ranks of a node: ``python -m tests.mlx.ranks_program '{"kind": ..., ...}'``.

With ``"mirror"``, rank 0 writes parameters, resets the optimizer, and fails. With ``"train"``, both ranks call
``gradientmail_mlx.train`` twice, the second time with a session that fails. Each rank writes its results to
``{out}/{rank}.json``.
"""

import json
import sys
from pathlib import Path
from typing import Any

import mlx.core as mx
import mlx.nn as nn
import mlx.optimizers as optim
import numpy as np

from gradientmail_core.adapters.mlx.distributed import MlxProcesses
from gradientmail_core.adapters.mlx.model import MlxModel
from gradientmail_core.errors import SessionFailed
from tests.sessions import whole


def mirror(ranks: MlxProcesses, model: MlxModel) -> dict[str, Any]:
    """The state of this rank after rank 0 has written, reset the optimizer, and failed."""
    optimizer = optim.Adam(0.1)
    model.track_optimizer(optimizer)
    optimizer.update(model.module, model.module.trainable_parameters())
    found: dict[str, Any] = {"total": ranks.sum_samples(3 + (not ranks.is_leader))}
    values = np.arange(model.schema.elements, dtype=np.float32)
    values[0] = -0.0

    def work() -> int:
        model.write(whole(model), values)
        model.reset_optimizer()
        return 7

    found["result"] = ranks.run(work)
    found["step"] = optimizer.state["step"].item()
    found["idle"] = ranks.run(lambda: 2**40)
    try:
        ranks.run(lambda: 1 // 0)
    except (ZeroDivisionError, SessionFailed) as error:
        found["error"] = f"{type(error).__name__}: {error}"
    out = np.empty(model.schema.elements, np.float32)
    model.read(whole(model), out)
    return {**found, "values": out.tolist(), "negative_zero": bool(np.signbit(out[0]))}


def train_node(out: Path, mailbox: str, *, refuse: bool = False) -> dict[str, Any]:
    """The parameters at the end, the rows of this rank's batches, and the steps of the session."""
    from mlx_lm.tuner import trainer as stock

    import gradientmail_core as gm
    from gradientmail_mlx import train
    from tests.mlx.nodes import Node, Reports, Seen, counting, tiny_llama

    rank = mx.distributed.init().rank()
    mx.disable_compile()
    node, seen = Node(out, 8, model=tiny_llama(rank)), Seen(stock.iterate_batches)
    np.random.seed(rank)
    failed, reports = "", Reports()
    session = gm.Session(
        node.model,
        mailbox=mailbox,
        algorithm=gm.DiLoCo(sync_every=4, fragments=2, overlap_steps=0, follow=False, global_batch_size=6),
    )
    if refuse and rank == 0:
        session.participant.step = lambda samples=1: bool(1 // 0)  # to fail on purpose
    try:
        given: dict[str, Any] = {"args": node.args, "iterate_batches": seen, "training_callback": reports}
        train(node.model, node.optimizer, counting(), counting(8), **given, session=session, evaluate="global")
    except Exception as error:
        failed = f"{type(error).__name__}: {error}"
    parameters = {name: array.flatten().tolist() for name, array in node.tensors.items()}
    return {
        "parameters": parameters,
        "rows": seen.rows,
        "error": failed,
        "validated": [report["val_loss"] for report in reports.val],
        "steps": session.global_step,
    }


def continue_run(out: Path, mailbox: str) -> dict[str, Any]:
    """The parameters after a training that leaves ``split_work`` out."""
    from gradientmail_mlx import train
    from tests.mlx.nodes import Node, counting

    mx.disable_compile()
    node = Node(out, 8)
    train(node.model, node.optimizer, counting(), args=node.args, mailbox=mailbox)
    return {name: array.flatten().tolist() for name, array in node.tensors.items()}


def main() -> None:
    """Do what ``kind`` asks for, and write the results."""
    options = json.loads(sys.argv[1])
    group = mx.distributed.init(strict=True, backend="ring")
    if options["kind"] == "mirror":
        mx.random.seed(group.rank())
        module = nn.Sequential(nn.Linear(3, 2), nn.Linear(2, 1))
        module.layers[1].set_dtype(mx.bfloat16)
        model = MlxModel(module)
        result = mirror(MlxProcesses(model, group), model)
    elif options["kind"] == "stored":
        result = continue_run(Path(options["out"]), options["mailboxes"][group.rank()])
    else:
        out = Path(options["out"])
        result = {"good": train_node(out, options["mailbox"]), "bad": train_node(out, options["mailbox"], refuse=True)}
    Path(options["out"], f"{group.rank()}.json").write_text(json.dumps(result))


if __name__ == "__main__":
    main()
