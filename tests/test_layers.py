"""Modules import only from lower layers, and the core works without a training framework."""

import ast
import gc
import graphlib
import re
import subprocess
import sys
from pathlib import Path

import grimp
import pytest

ROOT = Path(__file__).resolve().parent.parent
CORE = ROOT / "core" / "gradientmail_core"
FRAMEWORKS = ("accelerate", "jax", "lightning", "mlx", "mlx_lm", "pytorch_lightning", "torch", "transformers")
WITH_FRAMEWORKS = (
    "gradientmail_core.adapters.",
    "gradientmail_core.tools.selftest.torch_",
    "gradientmail_core.tools.selftest.mlx_",
    "gradientmail_core.plugin.mlx",
    "gradientmail_core.plugin.torch",
)
PLUGINS = ("gradientmail_hf", "gradientmail_lightning", "gradientmail_mlx")

IMPORT_WITHOUT_FRAMEWORKS = """
import importlib, pkgutil, sys
for framework in {frameworks!r}:
    sys.modules[framework] = None
import gradientmail_core
for module in pkgutil.walk_packages(gradientmail_core.__path__, "gradientmail_core."):
    if not module.name.startswith({skipped!r}) and not module.name.endswith("__main__"):
        importlib.import_module(module.name)
"""


def test_import_contracts_hold() -> None:
    lint = "from importlinter.cli import lint_imports; raise SystemExit(lint_imports(no_cache=True))"
    run = subprocess.run([sys.executable, "-c", lint], cwd=ROOT, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout[run.stdout.find("Contracts") :] + run.stderr


def test_no_import_circle() -> None:
    """Imports inside functions, and those for type checks, count too."""
    graph = grimp.build_graph(
        "gradientmail_core", "gradientmail_hf", "gradientmail_lightning", "gradientmail_mlx", cache_dir=None
    )
    imported = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    assert "gradientmail_core.adapters.torch.distributed" in imported["gradientmail_core.session.replicas"]
    graphlib.TopologicalSorter(imported).prepare()  # its error names the circle


@pytest.fixture(scope="module")
def imports() -> dict[str, set[str]]:
    """The top-level packages that each module of the core imports, without the adapters."""
    gc.collect()  # ast.parse fails in CPython 3.11 if garbage collection runs Python code meanwhile
    return {
        str(path.relative_to(ROOT)): set().union(*map(imported_roots, ast.walk(ast.parse(path.read_text("utf-8")))))
        for path in CORE.rglob("*.py")
        if not ".".join(path.relative_to(CORE.parent).parts).startswith(WITH_FRAMEWORKS)
    }


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_only_adapters_import_frameworks(imports: dict[str, set[str]], framework: str) -> None:
    assert any("numpy" in packages for packages in imports.values())
    assert not [path for path, packages in imports.items() if framework in packages]


def imported_roots(node: ast.AST) -> set[str]:
    """The top-level packages that a statement imports."""
    match node:
        case ast.Import(names=names):
            return {alias.name.partition(".")[0] for alias in names}
        case ast.ImportFrom(module=str(module), level=0):
            return {module.partition(".")[0]}
        case _:
            return set()


def test_core_imports_without_frameworks() -> None:
    program = IMPORT_WITHOUT_FRAMEWORKS.format(frameworks=FRAMEWORKS, skipped=WITH_FRAMEWORKS)
    run = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stderr


def walk_plugin(plugin: str) -> list[tuple[str, ast.AST]]:
    """All nodes of the plugin's syntax trees, each with the name of its file."""
    gc.collect()  # as above
    paths = (ROOT / plugin).rglob("*.py")
    return [(path.name, node) for path in paths for node in ast.walk(ast.parse(path.read_text("utf-8")))]


@pytest.mark.parametrize("plugin", PLUGINS)
def test_private_names_of_a_trainer_are_in_one_file(plugin: str) -> None:
    own, used = {"_replace"}, set()  # a public method of named tuples
    for file, node in walk_plugin(plugin):
        match node:
            case ast.Attribute(value=ast.Name(id="self"), attr=name) | ast.FunctionDef(name=name):
                own.add(name)
            case ast.Attribute(attr=name) | ast.Constant(value=str(name)) | ast.keyword(arg=str(name)):
                used.add((file, name))
    files = {file for file, name in used if re.fullmatch(r"_[A-Za-z]\w+", name) and name not in own}
    assert files - {"export.py"} == {"internals.py"}  # that command has no trainer


def find_foreign_private_name(node: ast.AST) -> str | None:
    """The private attribute that an expression uses on anything but ``self``, also through ``getattr``."""
    match node:
        case (
            ast.Attribute(value=owner, attr=name)
            | ast.Call(
                func=ast.Name(id="getattr" | "setattr" | "hasattr" | "delattr"),
                args=[owner, ast.Constant(value=str(name)), *_],
            )
        ):
            return name if re.fullmatch(r"_[A-Za-z]\w*", name) and ast.unparse(owner) != "self" else None
        case _:
            return None


@pytest.mark.parametrize("code", ["session._job", "self._session._job", "getattr(session, '_job', None)"])
def test_foreign_private_name_is_found(code: str) -> None:
    assert find_foreign_private_name(ast.parse(code, mode="eval").body) == "_job"


def test_plugin_package_uses_only_its_own_private_attributes() -> None:
    nodes = walk_plugin("core/gradientmail_core/plugin")
    assert nodes
    assert [(file, name) for file, node in nodes if (name := find_foreign_private_name(node))] == []
