"""Lets all machines end with one machine's weights, if the script's last hooks replace the merged ones.

Special cases (Hooks):

* Sharing a final or a best moving average costs one upload of the trained parameters in fp32. With
  ``load_best_model_at_end`` and no hook that copies the average, each machine keeps the best one that it has.
* On a late machine, an average inside an unsharded PyTorch model starts from its checkpoint, or else from the job's
  weights, and earlier best checkpoints are missing. Create any other average after the machine has joined.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from gradientmail_core.errors import MailboxError
from gradientmail_core.job.script_weights import ScriptWeights
from gradientmail_core.membership.run import Host
from gradientmail_core.plugin.options import TrainerOptions
from gradientmail_core.protocol.strict_json import Rejected
from gradientmail_core.session.trainings.training_log import open_log
from gradientmail_core.tensors.model import FlatArray

Weights = tuple[list[str], FlatArray]
"""The names of some tensors, and all their values in one flat fp32 array."""


@dataclass(frozen=True, slots=True)
class JobEnd:
    """Lets the nodes of a finished job agree on the weights that the script's last hooks have changed.

    Such a hook typically copies a moving average into the model. :class:`Training` creates this object when the node
    leaves the finished job.

    Attributes:
        name: The name of these weights in the mailbox. No other job has it.
        has_elder: Whether a node that trained before this one joined (an *elder*) has stayed until the end, too.
        has_trained: Whether this node has trained a step of the job.
        options: The plugin's options, which say how to reach the mailbox.
        tell: Shows a message to the user.
    """

    name: str
    has_elder: bool
    has_trained: bool
    options: TrainerOptions
    tell: Callable[[str], None]

    def exchange(self, own: Weights | None, sizes: Mapping[str, int], *, is_expected: bool) -> Weights | None:
        """Upload the weights that this node's last hooks have changed, or download those of another node.

        The first upload wins, and only a node that has trained uploads. An elder's moving average spans more steps, so
        a node that has an elder first waits for the elder's upload. If the store fails, the user gets a message instead
        of an error.

        Args:
            own: The tensors that this node's hooks have changed, or None if they have changed nothing.
            sizes: The number of values of each tensor of the model, by name.
            is_expected: Wait for the elder's upload even if this node has no change itself.

        Returns:
            The weights to write into the model, or None if this node keeps its own.
        """

        def count_values(names: list[str]) -> int:
            return sum(sizes[name] for name in {*names}) if {*names} <= {*sizes} else 0

        async def agree(host: Host) -> Weights | Rejected | None:
            stored = ScriptWeights(host, self.name)
            if self.has_elder and (own or is_expected):
                await stored.wait()
            if own and self.has_trained and await stored.offer(own[1], own[0]):
                return None  # this node was first
            if not own and not await stored.is_stored():
                return None
            return await stored.load(count_values)

        options = self.options
        connection = options.run_connection
        try:
            with open_log(options.mailbox, connection.secret, connection.encrypt, options.lease_timeout) as log:
                result = log.run(agree(log.host))
        except MailboxError as error:  # the script must still get to save its model
            result = Rejected(error.cause)
        if not isinstance(result, Rejected):
            return result
        self.tell(
            "The script changes the weights at the end of the training, and this machine keeps its own change "
            f"({result.reason}). If that is a moving average, take the model from a machine that trained from the "
            "start."
        )
        return None
