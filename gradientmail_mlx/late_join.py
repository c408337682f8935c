"""Moves the training of a node that joins late forward to the run's current step."""

from mlx_lm.tuner import trainer as stock

from gradientmail_core.session import Session
from gradientmail_core.session.node_session import NodeSession
from gradientmail_mlx.split_work import Schedules


def skip_to_run(node: NodeSession[Session], args: stock.TrainingArgs, schedules: Schedules) -> int:
    """If other nodes are in the middle of this training, move the schedules to their step; return its iterations."""
    step = node.run_on_leader(lambda session: session.global_step if session.metrics()["live_nodes"] > 1 else 0)
    steps = args.iters // args.grad_accumulation_steps
    if not 0 < step < steps:
        return 0
    schedules.move_to(step)
    if node.is_leader:
        print(f"GradientMail: continuing at step {step} of {steps}, where the run is.", flush=True)
    return step * args.grad_accumulation_steps
