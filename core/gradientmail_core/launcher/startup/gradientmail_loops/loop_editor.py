"""Edits the loops of a script or a module while Python loads it. No file changes, and no bytecode is cached."""

import ast
import os
import re
import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import spec_from_file_location
from types import CodeType
from typing import Final

_TRAINS: Final = rb"\.accumulate\(|ccel\w*\.(backward|prepare)\("
_JOINING: Final = ("Session", "SharedLoop", "BatchLoop")
_PURPOSE: Final = (
    "With them, this machine trains its share of the batches, and still counts, logs and saves as the whole job does. "
    "State that a step leaves for the next, such as a memory bank, isn't shared: gradientmail compare finds it. "
    "See docs/accelerate.md."
)


class LoopEditor:
    """``refusals`` gets the reasons why loops weren't edited."""

    def __init__(self, refusals: list[str]) -> None:
        self._refusals = refusals

    def get_code(self, stock: Callable[..., object], loader: SourceFileLoader, name: str) -> object:
        """Stands for the method of Python's loader."""
        path = os.fspath(loader.path)
        is_installed = "-packages" in path or path.startswith(os.path.dirname(os.__file__))
        tree = None if is_installed or loader.name.startswith("gradientmail") else self._edit(path)
        return stock(loader, name) if tree is None else compile(tree, path, "exec", dont_inherit=True)

    def find_script(self, path: str) -> "EditedScript":
        """An entry of ``sys.path_hooks``. Python asks these about a script, because it might be an archive."""
        if not path.endswith(".py") or (tree := self._edit(path)) is None:
            raise ImportError(path)
        return EditedScript(path, tree)

    def _edit(self, path: str) -> ast.Module | None:
        try:
            with open(path, "rb") as file:
                source = file.read()
            if not re.search(_TRAINS, source):
                return None
            tree = ast.parse(source, path)
        except (OSError, SyntaxError, ValueError):  # Python reports it
            return None
        if b"gradientmail_" in source and _joins(tree):
            return None
        from .loop_checks import OtherShape
        from .loop_edits import edit_loops

        try:
            diff = edit_loops(tree)
        except OtherShape as error:
            self._refusals.append(f"{path}, {error}")
            return None
        if diff and os.environ.get("LOCAL_RANK", "0") == "0" and "multiprocessing" not in " ".join(sys.orig_argv):
            title = f"GradientMail: {path} runs with these edits. The file stays as it is."
            print(title, *diff, _PURPOSE, sep="\n", file=sys.stderr, flush=True)
        return tree if diff else None


def _joins(tree: ast.Module) -> bool:
    """Return whether the file has our lines already."""
    names = set()
    for node in ast.walk(tree):
        match node:
            case ast.ImportFrom(str(name)) | ast.alias(name) | ast.Attribute(attr=name) | ast.Name(name):
                names.add(name)
    return any(name.startswith("gradientmail_") for name in names) and any(name.endswith(_JOINING) for name in names)


class EditedScript(SourceFileLoader):
    """Finds and loads ``__main__``, and undoes what Python does differently for an archive."""

    def __init__(self, path: str, tree: ast.Module) -> None:
        super().__init__("__main__", path)
        # With a __spec__, multiprocessing wouldn't import the script in the processes that it spawns.
        futures = sum(isinstance(one, ast.ImportFrom) and one.module == "__future__" for one in tree.body)
        reset = ast.parse("__spec__ = __package__ = __cached__ = None").body[0]
        tree.body.insert(futures + (ast.get_docstring(tree) is not None), reset)
        self._code = compile(tree, path, "exec", dont_inherit=True)

    def find_spec(self, name: str, target: object = None) -> ModuleSpec | None:
        return spec_from_file_location(name, self.path, loader=self) if name == self.name else None

    def get_code(self, fullname: str) -> CodeType:
        if sys.path[:1] == [self.path]:
            sys.path[:1] = [] if sys.flags.safe_path else [os.path.dirname(os.path.realpath(self.path))]
        return self._code
