"""Python imports this when it starts. It installs the emulation if the program imports PyTorch."""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType


class TorchLoader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        import_module("tests.cuda.emulation.compiled")  # PyTorch looks for CUDA only once, while it is imported
        super().exec_module(module)
        for name in ("runtime", "streams", "kernels", "nccl"):
            import_module(f"tests.cuda.emulation.{name}").install()


class TorchFinder:
    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        if name != "torch":
            return None
        spec = PathFinder.find_spec(name)
        spec.loader = TorchLoader(name, spec.origin)
        return spec


sys.meta_path.insert(sys.meta_path.index(PathFinder), TorchFinder())
