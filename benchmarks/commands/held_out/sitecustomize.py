"""Lets ``held_out`` watch each ``Trainer`` of this process, without importing transformers before the program does."""

import importlib
import sys
from importlib.machinery import PathFinder
from typing import Any


class Finder:
    def find_spec(self, name: str, path: Any, target: object = None) -> Any:
        if name != "transformers.trainer":
            return None
        spec: Any = PathFinder.find_spec(name, path)
        stock = spec.loader.exec_module

        def load(module: Any) -> None:
            stock(module)
            importlib.import_module("held_out").watch(module.Trainer)

        spec.loader.exec_module = load
        return spec


sys.meta_path.insert(sys.meta_path.index(PathFinder), Finder())
