"""Reads the structure of a pickle from its opcodes, without importing or calling anything that it names."""

import pickletools
from dataclasses import dataclass, field
from typing import Any, Final

_FILLS_PARTS: Final = ("APPEND", "APPENDS", "ADDITEMS", "BUILD")
_FILLS_ENTRIES: Final = ("SETITEM", "SETITEMS")


@dataclass(frozen=True, eq=False, slots=True)
class PickledObject:
    """Stands for a list, a dictionary or any other object, and only collects what that would be given.

    Attributes:
        parts: Its class and arguments, its state, and the items of a list or a set.
        entries: The items of a dictionary.
    """

    parts: list[object]
    entries: dict[object, object] = field(default_factory=dict)


def read_outline(pickled: bytes) -> object:
    """Return a pickle's content, in which only numbers, texts and tuples are real. A class is its name.

    Raises:
        ValueError, LookupError, AttributeError: The pickle is damaged.
    """
    stack: list[Any] = []
    marks: list[int] = []
    memo: dict[object, object] = {}
    for opcode, argument, _ in pickletools.genops(pickled):
        name = opcode.name
        if name == "MARK":
            marks.append(len(stack))
        elif name.endswith(("PUT", "MEMOIZE")):
            memo[len(memo) if argument is None else argument] = stack[-1]
        elif name.endswith("GET"):
            stack.append(memo[argument])
        elif name not in ("BINPERSID", "STOP"):  # a storage's description stands for it
            start = len(stack) - len(opcode.stack_before)
            if pickletools.markobject in opcode.stack_before:
                start = marks.pop() - opcode.stack_before.index(pickletools.markobject)
            stack[start:] = [_apply(name, argument, stack[start:])] * len(opcode.stack_after)
    return stack[-1]


def _apply(name: str, argument: object, operands: list[Any]) -> object:
    """Return what an opcode leaves on the stack in place of its ``operands``."""
    if "TUPLE" in name:
        return tuple(operands)
    if name in _FILLS_PARTS:
        operands[0].parts.extend(operands[1:])
        return operands[0]
    if name in _FILLS_ENTRIES:
        operands[0].entries.update(zip(operands[1::2], operands[2::2], strict=True))
        return operands[0]
    if name == "GLOBAL":
        return str(argument).rpartition(" ")[2]
    if name == "STACK_GLOBAL":
        return operands[1]
    return PickledObject(operands) if argument is None else argument
