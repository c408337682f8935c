"""Guesses from its syntax whether a script's code is safe to run again on a node that has joined late.

A *switch* is safe: it only sets something, such as a flag. Code that may change weights or files isn't.
"""

import ast
import re
from collections.abc import Iterable
from enum import IntEnum
from types import CodeType
from typing import Final

_SWITCHING: Final = re.compile(r"requires_grad_|train|eval|setattr|add_param_group|make_trainable|(un)?freeze.*")
_HARMLESS: Final = re.compile(
    r"(named_)?(parameters|modules|children)|optimizers|print|debug|(rank_zero_)?(info|warn(ing)?)|log(_dict)?|append"
    r"|get|keys|values|items?|(get|has)attr|isinstance|super|(starts|ends)with|split|format|numel|sleep|\w+Loss"
    r"|int|float|str|list|dict|len|range|enumerate|zip|min|max|sum|any|all|no_grad"
)


class Effect(IntEnum):
    """The side effect of a piece of a script's code, from harmless to unsafe. The highest of its parts counts."""

    NONE = 0
    """It only reads, computes or logs."""
    SWITCH = 1
    """It sets attributes, such as a flag, a learning rate or ``requires_grad``."""
    OUTPUT = 2
    """It saves a file, or asks the trainer to save, evaluate or stop. That mustn't be repeated, and trains nothing."""
    UNKNOWN = 3
    """It may do anything, such as change weights."""
    UPDATE = 4
    """It computes gradients, or lets an optimizer step."""
    SAVE = 5
    """It saves a file, and no test of the step says when."""


def judge_branch(effects: Iterable[Effect]) -> Effect:
    """Return the side effect of code with these ``effects`` that a test of the step guards."""
    found = {Effect.OUTPUT if effect is Effect.SAVE else effect for effect in effects}
    return max(Effect.UNKNOWN, *found) if {Effect.SWITCH, Effect.OUTPUT} <= found else max(found)


def judge_call(call: ast.Call) -> Effect:
    """Guess the side effect of a call from the function's name alone: ``save...`` saves, ``print`` has none."""
    name = ast.unparse(call.func).rpartition(".")[2]
    if name.startswith("save") or name == "dump":
        return Effect.SAVE
    if name in ("step", "backward", "manual_backward"):
        return Effect.UPDATE
    if _SWITCHING.fullmatch(name):
        return Effect.SWITCH
    return Effect.NONE if _HARMLESS.fullmatch(name) else Effect.UNKNOWN


def judge_target(node: ast.AST, code: CodeType) -> Effect:
    """Return the side effect of a syntax node that is an assignment's target, a ``+=`` or a ``raise``.

    Setting an ordinary attribute, a string key or a variable outside the function is a switch. A write that may change
    a tensor has an unknown effect. Other nodes have none.

    Args:
        code: The function that contains ``node``. It shows which variables aren't local.
    """
    match node:
        case ast.Attribute(ctx=ast.Store(), attr=name):
            if name.startswith("should_"):
                return Effect.OUTPUT
            return Effect.UNKNOWN if name in ("data", "weight", "bias") else Effect.SWITCH
        case ast.Subscript(ctx=ast.Store(), slice=ast.Constant(value=str())):
            return Effect.SWITCH
        case ast.Name(ctx=ast.Store(), id=name) if name in (*code.co_names, *code.co_freevars):
            return Effect.SWITCH
        case ast.Subscript(ctx=ast.Store()) | ast.AugAssign(target=ast.Name()) | ast.Raise():  # may be a tensor
            return Effect.UNKNOWN
    return Effect.NONE
