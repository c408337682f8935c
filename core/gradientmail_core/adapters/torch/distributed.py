"""A node of several PyTorch processes: rank 0 is the leader and holds the session, the others repeat what it does.

The session works on the leader, inside :meth:`TorchProcesses.run`. Meanwhile the other ranks wait in the same call for
commands: read a fragment (a collective where parameters are sharded), write one, set the parameters aside and restore
them, reset the optimizer, and finally the result or the failure. So all ranks hold the same parameters after each call,
and an error of the leader is raised on all of them. Otherwise they would wait forever in a collective.

Commands use a gloo group of their own, because its timeout must be longer than any wait for other nodes. Parameters use
NCCL if they are on CUDA devices.
"""

import enum
import json
import struct
from collections.abc import Callable
from dataclasses import asdict
from typing import Final, TypeVar, cast

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn

from gradientmail_core.adapters.torch.device_copies import HOST, overwrite, to_device, to_host
from gradientmail_core.adapters.torch.gloo_groups import open_gloo_group
from gradientmail_core.adapters.torch.model import TorchModel
from gradientmail_core.adapters.torch.shards import is_sharded_parameter
from gradientmail_core.errors import SessionFailed
from gradientmail_core.tensors.model import FlatArray, RestorableModel
from gradientmail_core.tensors.model_formats import ModelArray
from gradientmail_core.tensors.schema import FragmentLayout, Piece

T = TypeVar("T")

_LEADER: Final = 0
_HEADER: Final = struct.Struct("<3q")
"""The start of a command's message: the command, its number, and the length of its text in bytes."""
_MESSAGE_BYTES: Final = 512
"""The length of a command's first message. The result of a step fits into it, so a step needs no second one."""
_SUM_ELEMENTS: Final = 1 << 24
"""A sum in fp64 converts its elements first, so it gets only 128 MiB of them at once."""


_open_groups: list[dist.ProcessGroup] = []


def find_node_group() -> dist.ProcessGroup:
    """Return the gloo group of the newest :class:`TorchProcesses` that is still open in this process."""
    return _open_groups[-1]


def ask_leader(processes: int, work: Callable[[], T]) -> T:
    """Collective. Run ``work`` on rank 0, and return its result on all ranks.

    This is for a node without an open :class:`TorchProcesses`. It uses a temporary gloo group, because ``work`` may
    wait for the store however long that is down, and the script's own group would time out.

    Args:
        processes: The number of ranks. With 1, ``work`` is simply called.

    Raises:
        SessionFailed: On the other ranks, if ``work`` has raised on rank 0.
    """
    if processes == 1:
        return work()
    answer: list[object] = [None, ""]  # the result, and the message of an error
    group = open_gloo_group()
    try:
        if dist.get_rank() == _LEADER:
            answer = [work(), ""]
    except BaseException as error:
        answer = [None, str(error) or type(error).__name__]
        raise
    finally:
        dist.broadcast_object_list(answer, _LEADER, group)
        dist.destroy_process_group(group)
    result, failure = answer
    if failure:
        raise _make_leader_error(str(failure))
    return cast(T, result)


def _make_leader_error(text: str) -> SessionFailed:
    """Return the error that the other ranks raise when rank 0 has failed with the message ``text``."""
    return SessionFailed(f"The node's leading process failed: {text}", "See its output for the cause.")


class _Command(enum.IntEnum):
    """A request from the leader (rank 0) to the other ranks. A number goes with some commands, a text with others."""

    ADD_LAYOUT = 0  # text: a fragment's layout, which later commands refer to by number
    READ = 1  # number: the layout
    WRITE = 2  # number: the layout; the values follow
    RESET_OPTIMIZER = 3
    KEEP = 4  # back up the parameters
    RESTORE = 5  # write the newest backup back
    RETURN = 6  # text: the result
    RAISE = 7  # text: the error's message
    END_TRAINING = 8


class TorchProcesses:
    """Makes the ranks of a ``torch.distributed`` job act as one node, which rank 0 (the *leader*) represents.

    It implements ``session.processes.NodeProcesses``. Each rank creates one, and uses it on its training thread.
    That creates a process group, so all ranks must do it together.

    Args:
        device: This rank's device. On CUDA, parameters are sent through NCCL if the default group has it.
        replicas: The number of ranks that read different data; by default all. With tensor parallelism it is smaller
            than the number of ranks, so that samples are counted once.

    Attributes:
        adapter: The adapter of this rank's model.
        model: The model for the leader's session. The other ranks repeat each access to it.
    """

    def __init__(self, model: TorchModel, device: torch.device, *, replicas: int | None = None) -> None:
        self.size = dist.get_world_size()
        self.is_leader = dist.get_rank() == _LEADER
        self._replicas = replicas or self.size
        self._model = model
        self.adapter = model
        self._commands = _CommandChannel()
        _open_groups.append(self._commands.group)
        self._values = _ValueChannel(device, self._commands.group)
        self._layouts: list[FragmentLayout] = []
        self._backups: list[object] = []
        self.model: RestorableModel = _MirroredModel(model, self._commands, self._values)

    @classmethod
    def of(cls, model: object) -> "TorchProcesses":
        """Collective. Create the node for ``model``, a module or its adapter, of which each rank trains a replica."""
        adapter = model if isinstance(model, TorchModel) else TorchModel(cast(nn.Module, model), optimizers=None)
        return cls(adapter, adapter.parameter(adapter.schema.tensors[0].name).device)

    @torch.no_grad()
    def copy_leader(self) -> None:
        """Collective. Copy rank 0's trainable parameters to the other ranks, bit for bit. Shards are skipped."""
        for tensor in self._model.schema.tensors:
            parameter = self._model.parameter(tensor.name)
            if not is_sharded_parameter(parameter):
                overwrite(parameter.detach(), self._values.copy(parameter.detach()))

    @torch.no_grad()
    def has_equal_replicas(self) -> bool:
        """Collective. Return whether the trainable parameters have the same sums on all ranks. Shards are skipped."""
        parameters = [self._model.parameter(tensor.name) for tensor in self._model.schema.tensors]
        unsharded = [parameter.reshape(-1) for parameter in parameters if not is_sharded_parameter(parameter)]
        parts = [part for parameter in unsharded for part in torch.split(parameter, _SUM_ELEMENTS)]
        sums = [part.sum(dtype=torch.float64) for part in parts]
        if not sums:
            return True
        # The bits are compared, because NaN differs from itself.
        lowest = torch.stack([to_host(value) for value in sums]).view(torch.int64)
        highest = lowest.clone()
        dist.all_reduce(lowest, dist.ReduceOp.MIN, group=self._commands.group)
        dist.all_reduce(highest, dist.ReduceOp.MAX, group=self._commands.group)
        return torch.equal(lowest, highest)

    def sum_samples(self, samples: int) -> int:
        """Collective. Add up the ranks' ``samples``, counting ranks that read the same data only once.

        Only rank 0 gets the correct result.
        """
        count = torch.tensor([samples], dtype=torch.int64, device=HOST)
        dist.reduce(count, _LEADER, group=self._commands.group)
        return int(count.item()) * self._replicas // self.size

    def run(self, work: Callable[[], T]) -> T:
        """Collective. Run ``work`` on rank 0, and return its result on all ranks. JSON must be able to hold it.

        Meanwhile the other ranks repeat what ``work`` does to :attr:`model`. An error is raised unchanged on rank 0,
        and as :class:`SessionFailed` on the others.
        """
        if not self.is_leader:
            return cast(T, json.loads(self._follow_leader()))
        try:
            result = work()
            text = json.dumps(result)
        except BaseException as error:
            self._commands.send(_Command.RAISE, text=str(error) or type(error).__name__)
            raise
        self._commands.send(_Command.RETURN, text=text)
        return result

    def close(self) -> None:
        """Collective. Destroy the gloo group through which rank 0 sends its commands."""
        _open_groups.remove(self._commands.group)
        dist.destroy_process_group(self._commands.group)

    def abandon(self) -> None:
        """Stop sending commands to other ranks, and restore the parameter backups that this rank still holds."""
        self._commands.is_abandoned = True
        while self._backups:
            self._model.restore(self._backups.pop())

    def _follow_leader(self) -> str:
        """Carry out rank 0's commands on this rank's model until rank 0's work is done, and return its result as JSON.

        Raises :class:`SessionFailed` if that work has failed.
        """
        while True:
            command, number, text = self._commands.receive()
            match command:
                case _Command.ADD_LAYOUT:
                    self._layouts.append(_parse_layout(text))
                case _Command.READ:
                    layout = self._layouts[number]
                    self._model.read(layout, np.empty(layout.size, np.float32))
                case _Command.WRITE:
                    layout = self._layouts[number]
                    self._model.write_tensor(layout, self._values.receive(layout.size))
                case _Command.RESET_OPTIMIZER:
                    self._model.reset_optimizer()
                case _Command.END_TRAINING:
                    self._model.end_training()
                case _Command.KEEP:
                    self._backups.append(self._model.backup())
                case _Command.RESTORE:
                    self._model.restore(self._backups.pop())
                case _Command.RETURN:
                    return text
                case _Command.RAISE:
                    raise _make_leader_error(text)


class _MirroredModel:
    """Wraps the model adapter of rank 0, and tells the other ranks to repeat each access with their own model.

    The other ranks must be waiting in :meth:`TorchProcesses.run`.
    """

    def __init__(self, model: TorchModel, commands: "_CommandChannel", values: "_ValueChannel") -> None:
        self.schema = model.schema
        # Computed here, on all ranks: it is a collective where parameters are sharded.
        self.frozen_fingerprint = model.frozen_fingerprint
        self.description = model.description
        self.note_joined = model.note_joined
        self.check_step = model.check_step
        self.has_unreported_changes = model.has_unreported_changes
        self.note_values = model.note_values
        self._model = model
        self.mirrored = model
        self._commands = commands
        self._values = values
        self._layouts: list[FragmentLayout] = []

    def read(self, layout: FragmentLayout, out: ModelArray) -> None:
        """Copy a fragment's parameters into ``out``. If the model is sharded, the other ranks help to gather them."""
        if self._model.is_sharded:
            self._commands.send(_Command.READ, self._register_layout(layout))
        self._model.read(layout, out)

    read_bf16 = read

    def write(self, layout: FragmentLayout, values: FlatArray) -> None:
        """Overwrite a fragment's parameters with ``values`` on all ranks; only here if mirroring has stopped."""
        self._commands.send(_Command.WRITE, self._register_layout(layout))
        if self._commands.is_abandoned:
            self._model.write(layout, values)
            return
        self._model.write_tensor(layout, self._values.send(values))

    @property
    def is_sharded(self) -> bool:
        """Whether a part of the model is on other processes."""
        return self._model.is_sharded

    def stop_mirroring(self) -> bool:
        """Stop sending commands to the other ranks, so that further accesses affect only this process's model.

        Returns:
            Whether this process holds the whole model. False if the model is sharded.
        """
        self._commands.is_abandoned = True
        return not self._model.is_sharded

    def reset_optimizer(self) -> None:
        """Clear the optimizer's state on all ranks."""
        self._commands.send(_Command.RESET_OPTIMIZER)
        self._model.reset_optimizer()

    def end_training(self) -> None:
        """Set the weights of a schedule-free optimizer to their average, on all ranks."""
        self._commands.send(_Command.END_TRAINING)
        self._model.end_training()

    def backup(self) -> object:
        """Make each rank back up its trainable parameters, and return this rank's backup."""
        self._commands.send(_Command.KEEP)
        return self._model.backup()

    def restore(self, kept: object) -> None:
        """Load the backup ``kept`` into this rank's model, and make the other ranks restore their newest backup."""
        self._commands.send(_Command.RESTORE)
        self._model.restore(kept)

    def _register_layout(self, layout: FragmentLayout) -> int:
        """Return the number by which commands refer to a fragment's layout. A new one is first sent to all ranks."""
        if layout not in self._layouts:
            self._commands.send(_Command.ADD_LAYOUT, text=json.dumps(asdict(layout)))
            self._layouts.append(layout)
        return self._layouts.index(layout)


class _CommandChannel:
    """Broadcasts commands from rank 0 to the other ranks, through a gloo group of its own."""

    def __init__(self) -> None:
        self.group = open_gloo_group()
        self.is_abandoned = False

    def send(self, command: _Command, number: int = 0, text: str = "") -> None:
        """Broadcast a command from rank 0 to the other ranks. Does nothing once the channel is abandoned."""
        if self.is_abandoned:
            return
        body = text.encode()
        message = _HEADER.pack(command, number, len(body)) + body
        # The receivers must know a message's length. So the first is padded, and its header says what is missing.
        first_part = message[:_MESSAGE_BYTES].ljust(_MESSAGE_BYTES)
        self._broadcast(torch.frombuffer(bytearray(first_part), dtype=torch.uint8))
        if len(message) > _MESSAGE_BYTES:
            self._broadcast(torch.frombuffer(bytearray(message[_MESSAGE_BYTES:]), dtype=torch.uint8))

    def receive(self) -> tuple[_Command, int, str]:
        """Wait for rank 0's next command.

        Returns:
            The command, and the number and the text that were sent with it.
        """
        message = self._broadcast(torch.empty(_MESSAGE_BYTES, dtype=torch.uint8, device=HOST)).numpy().tobytes()
        command, number, length = _HEADER.unpack_from(message)
        missing = _HEADER.size + length - _MESSAGE_BYTES
        if missing > 0:
            message += self._broadcast(torch.empty(missing, dtype=torch.uint8, device=HOST)).numpy().tobytes()
        return _Command(command), number, message[_HEADER.size : _HEADER.size + length].decode()

    def _broadcast(self, tensor: Tensor) -> Tensor:
        """Collective. Overwrite ``tensor`` with that of rank 0, and return it."""
        dist.broadcast(tensor, _LEADER, group=self.group)
        return tensor


class _ValueChannel:
    """Broadcasts parameter values from rank 0 to the other ranks.

    It uses NCCL between CUDA devices if the default group has it, and otherwise the group ``fallback`` in host memory.
    """

    def __init__(self, device: torch.device, fallback: dist.ProcessGroup) -> None:
        has_nccl = device.type == "cuda" and "cuda:nccl" in dist.get_backend_config()
        self._group = dist.group.WORLD if has_nccl else fallback
        self._device = device if has_nccl else HOST

    def send(self, values: FlatArray) -> Tensor:
        """Broadcast ``values`` from rank 0 to the other ranks, and return them as a tensor on the channel's device."""
        tensor = torch.from_numpy(values if values.flags.writeable else values.copy())
        return self._broadcast(to_device(tensor, self._device))

    def receive(self, size: int) -> Tensor:
        """Wait for the ``size`` fp32 values that rank 0 sends, and return them as a flat tensor."""
        return self._broadcast(torch.empty(size, dtype=torch.float32, device=self._device))

    def copy(self, values: Tensor) -> Tensor:
        """Collective. Return a copy of rank 0's ``values`` on each rank, bit for bit.

        Every rank passes a tensor of the same shape and dtype.
        """
        copied = to_device(values, self._device).clone(memory_format=torch.contiguous_format)
        self._broadcast(copied.reshape(-1).view(torch.uint8))
        return copied

    def _broadcast(self, tensor: Tensor) -> Tensor:
        """Collective. Overwrite ``tensor`` with that of rank 0, and return it."""
        dist.broadcast(tensor, _LEADER, group=self._group)
        return tensor


def _parse_layout(text: str) -> FragmentLayout:
    """Rebuild a fragment's layout from the JSON that rank 0 has sent."""
    fields = json.loads(text)
    pieces = (
        Piece(
            name=piece["name"],
            shape=tuple(piece["shape"]),
            offset=piece["offset"],
            rows=None if piece["rows"] is None else (piece["rows"][0], piece["rows"][1]),
            role=piece["role"],
        )
        for piece in fields["pieces"]
    )
    return FragmentLayout(fields["fragment"], tuple(pieces))
