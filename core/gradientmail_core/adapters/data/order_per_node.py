"""Lets the nodes of a plain loop read different batches, and leaves the script's other random numbers alone.

Splits, subsets and initializations must be the same on all nodes, and they use the same generators as the batches. So
joining changes no generator. A ``DataLoader`` that shuffles gets another order. Only if the batches come from the
global generators themselves, these are seeded again, after the first step.

Special cases (Separate steps):

* Without ``split_work``, a loop needs only ``Session(model, mailbox=URL).attach(optimizer)``, and ``session.close()``
  before it saves. ``session.expect_last_step(N)`` leaves less noise in its final model.
* Such a loop gets no order of its own from an unshuffled loader, a ``StatefulDataLoader`` or one early
  ``torch.randperm``. Shuffle with ``session.data_seed(42)``.
"""

import sys
import threading

from gradientmail_core.adapters.data.node_seeds import shift_random_seeds

_thread_state = threading.local()


class OwnOrder:
    """Makes the data order of a plain training loop differ from that of the other nodes.

    The session creates it, and calls it on the training thread. The hooks in ``torch_iterator_patch.py`` read ``seed``,
    and report what kind of loaders the script uses.

    Attributes:
        seed: The node's seed for its order. With 0, the script's own order is kept.
        may_reseed: Whether the global generators may still get this seed. That ends with the first step.
        has_shuffled_loader: Whether a ``DataLoader`` that shuffles has been given the node's order.
        has_random_dataset: Whether fetching a batch from a dataset has drawn from the global generators.
    """

    def __init__(self) -> None:
        self.seed = 0
        self.may_reseed = False
        self.has_shuffled_loader = False
        self.has_random_dataset = False

    def begin(self, seed: int, *, is_resumed: bool) -> None:
        """Give the loaders that this thread reads the order of ``seed``. Unless that is 0, this patches PyTorch.

        Args:
            is_resumed: Whether a checkpoint has restored the node's generators. They aren't seeded again then.
        """
        self.seed = seed
        self.may_reseed = bool(seed) and not is_resumed
        _thread_state.order = self
        if seed and "torch" in sys.modules:  # the core has to work without PyTorch
            from gradientmail_core.adapters.data.torch_iterator_patch import watch_loaders

            watch_loaders(_find_order)

    def note_step(self) -> None:
        """Call this after each optimizer step. After the first, it may give the global generators the node's seed.

        It does so if the dataset draws from them, or if no shuffling loader gives the node an order of its own.
        """
        if self.has_random_dataset or not self.has_shuffled_loader:
            self.reseed()
        self.may_reseed = False

    def reseed(self) -> None:
        """Give the global generators this node's seed, at most once."""
        if self.may_reseed:
            self.may_reseed = False
            shift_random_seeds(self.seed)

    def end(self) -> None:
        """Let loaders read in the script's order again."""
        self.seed = 0
        self.may_reseed = False


def _find_order() -> OwnOrder | None:
    """Return the calling thread's :class:`OwnOrder`; None if it has none, or if the script's order is kept."""
    order: OwnOrder | None = getattr(_thread_state, "order", None)
    return order if order is not None and order.seed else None
