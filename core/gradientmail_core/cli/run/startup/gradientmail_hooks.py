"""Lets the trainers of a process under ``gradientmail run`` join the run, and stops any other training.

Every Python process of the command imports this, also in an environment without GradientMail. So it needs only the
standard library of Python 3.7. It imports no framework: many programs set variables before they do so themselves.
"""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import itertools
import os
import sys
import weakref
import zlib
from collections.abc import Callable
from importlib.machinery import ModuleSpec, SourceFileLoader
from types import ModuleType, SimpleNamespace
from typing import Any, NoReturn

VARIABLE = "_GRADIENTMAIL_RUN"
"""Set for the command only. It names an empty directory, which the first process that joins the run removes."""
WITHHELD = "_GRADIENTMAIL_WITHHELD"
"""Set on a host: the names of the variables that the user's computer has kept."""

_LOOP_CHOICES = """
 # Only if your loop has it (the names are those of your variables, in the function that calls split):
 #   a best score           split(..., best="best_loss")
 #   early stopping         split(..., keep="waited"), and loader.stop() before its break
 #   a step counter         split(..., counter="global_step")
 #   a last step, a while   split(..., steps=1000); without epochs, one `for batch in loader` gets all steps
 #   no loader              for _ in ...split(range(1000), counter="step")
 #   accumulation           split(..., accumulate=4), and step under `if loader.ends_step:`
 #   validation by steps    split(..., every=500)
 #   a random validation    loss = loader.agree(validate(model))
 #   a mean loss            total / loader.batches_seen
 #   epochs from 1          loader.epochs(1)
"""
TORCH_LOOP = f"""\
+from gradientmail_core import Session

 # right before the loop, after prepare() or setup():
+loader = Session(model, split_work=True).attach(optimizer).split(loader, epochs=epochs)
-for epoch in range(epochs):
+for epoch in loader.epochs():
     for batch in loader:
         loss(model, batch).backward()
         optimizer.step()
         optimizer.zero_grad()
{_LOOP_CHOICES}"""
MLX_LOOP = f"""\
+from gradientmail_core import Session

+session = Session(model, split_work=True).join()
+loader = session.split(loader, epochs=epochs)
-for epoch in range(epochs):
+for epoch in loader.epochs():
     for batch in loader:
         optimizer.update(model, gradients(model, batch))
+        session.step()
{_LOOP_CHOICES}"""


class ImportHooks:
    """An entry of ``sys.meta_path`` that changes some modules right after the program has imported them."""

    def __init__(self, changes: dict[str, Callable[[Any], None]]) -> None:
        self.changes = changes
        self._searching: set[str] = set()

    def install(self) -> None:
        """Change the modules that are imported by now, and the others when they are."""
        sys.meta_path.insert(0, self)
        for name, change in self.changes.items():
            if name in sys.modules:
                change(sys.modules[name])

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        """Return what the other finders find, with a loader that also makes the change."""
        if name not in self.changes or name in self._searching:
            return None
        self._searching.add(name)
        try:
            spec: Any = importlib.util.find_spec(name)
        finally:
            self._searching.remove(name)

        def load(stock: Callable[[ModuleType], None], module: ModuleType) -> None:
            stock(module)
            if module.__name__ == name:  # a loader may serve many modules
                self.changes[name](module)

        if spec is not None:
            _wrap(spec.loader, "exec_module", load)
        return spec  # type: ignore[no-any-return]


class Hooks(ImportHooks):
    """The changes of ``gradientmail run``."""

    def __init__(self) -> None:
        self.shares = True
        """False in the stock run of ``gradientmail compare``."""
        self._unedited: list[str] = []
        self._guards = contextlib.ExitStack()
        self._may_step = False
        self._sessions: weakref.WeakSet[Any] = weakref.WeakSet()
        changes: dict[str, Callable[[Any], None]] = {
            "transformers.trainer": lambda module: self._share(module.Trainer, "train", "gradientmail_hf"),
            "lightning.pytorch.trainer.trainer": self._share_lightning,
            "pytorch_lightning.trainer.trainer": self._share_lightning,
            "mlx_lm.tuner.trainer": lambda module: self._share(module, "train", "gradientmail_mlx"),
            "torch.optim.optimizer": self._guard_torch,
            "mlx.optimizers.optimizers": self._guard_mlx,
            "datasets.arrow_dataset": lambda module: _seed_numpy_in(module.Dataset, "train_test_split", "shuffle"),
            "sklearn.model_selection._split": lambda module: _seed_numpy_in(module, "train_test_split"),
            "random": self._seed_python,
            "numpy.random": lambda module: self._seed_shuffles(module, _seeding_numpy, "shuffle", "permutation"),
            "pandas.core.generic": lambda module: self._seed_shuffles(module.NDFrame, _seeding_numpy, "sample"),
            "sklearn.utils": lambda module: self._seed_shuffles(module, _seeding_numpy, "shuffle"),
            "datasets.iterable_dataset": _seed_stream_shuffle,
            "transformers.utils.chat_template_utils": self._keep_first_day,
            "torch.utils.data.dataset": _seed_random_split,
            "gradientmail_hf.accelerate": self._yield_to_session,
            "sentence_transformers": _seed_fit,
            "axolotl.utils.trainer": _seed_step_estimate,
            "gradientmail_core.session.session": self._prepare_session,
            "gradientmail_core.session.node_session": lambda module: self._notice_join(module.NodeSession),
            "gradientmail_core.session.distributed_session": lambda module: self._notice_join(
                module.DistributedSession
            ),
        }
        super().__init__(changes)

    # -- joining -------------------------------------------------------------------------------------------

    def _share(self, owner: object, name: str, integration: str) -> None:
        def train(stock: Callable[..., object], *args: object, **kwargs: object) -> object:
            if self._is_joined() or not self.shares:
                return stock(*args, **kwargs)
            try:
                launched = importlib.import_module(f"{integration}.launched")
            except (ImportError, SyntaxError) as error:
                _stop(f"Its trainer can't load GradientMail ({error}). {_advise_installing()}")
            return launched.train(stock, *args, **kwargs)

        _wrap(owner, name, train)

    def edit_loops(self) -> None:
        """Give the Accelerate loops that Python loads from now on our lines."""

        def find_module() -> str:
            return "gradientmail_hf.accelerate" if self.shares else "gradientmail_observer.stock_loop"

        editor = importlib.import_module("gradientmail_loops.loop_editor").LoopEditor(find_module, self._unedited)
        _wrap(SourceFileLoader, "get_code", editor.get_code)
        sys.path_hooks.append(editor.find_script)

    def _yield_to_session(self, module: Any) -> None:
        """If another file of the script has joined with a ``Session``, an edited loop runs as it was written."""

        def create(kind: Any, *args: object, **kwargs: object) -> object:
            if self._is_joined() and "mailbox" not in kwargs:
                stock = importlib.import_module("gradientmail_core.cli.run.startup.gradientmail_observer.stock_loop")
                return getattr(stock, kind.__name__, stock.SharedLoop)(*args, **kwargs)
            return object.__new__(kind)

        module.SharedLoop.__new__ = staticmethod(create)

    def _share_lightning(self, module: Any) -> None:
        # Its tuners make steps that they take back. The strategy joins after them.
        _wrap(module.Trainer, "fit", self._allow_steps)
        self._share(module.Trainer, "fit", "gradientmail_lightning")

    def _is_joined(self) -> bool:
        return any(getattr(session, "is_joined", False) for session in self._sessions)

    def _prepare_session(self, module: Any) -> None:
        def create(stock: Callable[..., object], *args: object, **kwargs: object) -> object:
            variables = importlib.import_module("gradientmail_core.session.environment_variables")
            return stock(*args, **variables.add_launched_arguments(kwargs, os.environ))

        _wrap(module.Session, "__init__", create)
        self._notice_join(module.Session)

    def _notice_join(self, kind: type) -> None:
        def join(stock: Callable[..., object], session: object, *args: object, **kwargs: object) -> object:
            _dismiss_watcher()
            joined = self._allow_steps(stock, session, *args, **kwargs)
            self._sessions.add(session)
            self.end_guards()
            return joined

        _wrap(kind, "join", join)

    # -- the same data on all machines ---------------------------------------------------------------------

    def _keep_first_day(self, module: Any) -> None:
        stock = getattr(module, "datetime", None)

        def now() -> object:
            module.datetime = stock
            if self.shares and _splits_work():
                with contextlib.suppress(ImportError, SyntaxError):  # the trainer says how to install it
                    first_day = importlib.import_module("gradientmail_core.session.first_day")
                    module.datetime = first_day.make_clock(os.environ["GRADIENTMAIL_MAILBOX"])
            return module.datetime.now()

        module.datetime = SimpleNamespace(now=now)

    def _seed_python(self, module: Any) -> None:
        seeds: list[object] = []

        def note_seed(stock: Callable[..., object], a: object = None, version: int = 2) -> None:
            seeds[:] = [a] * (a is not None)
            stock(a, version)

        def seeding(undo: contextlib.ExitStack, seed: int) -> None:
            if not seeds:
                undo.callback(module.setstate, module.getstate())
                module.setstate(module.Random(seed).getstate())

        _wrap(module, "seed", note_seed)
        self._seed_shuffles(module, seeding, "shuffle", "sample")

    def _seed_shuffles(self, owner: object, seeding: Callable[[contextlib.ExitStack, int], None], *names: str) -> None:
        """Outside of a training, give each call a seed from its line, which calls elsewhere don't change."""
        calls: dict[str, int] = {}

        def draw(stock: Callable[..., object], *args: object, **kwargs: object) -> object:
            if self._is_joined() or not _splits_work():
                return stock(*args, **kwargs)
            caller = sys._getframe(2)
            line = f"{caller.f_code.co_name}:{caller.f_lineno}"
            calls[line] = calls.get(line, 0) + 1
            with contextlib.ExitStack() as undo:
                seeding(undo, zlib.crc32(f"{line}:{calls[line]}".encode()))
                return stock(*args, **kwargs)

        for name in names:
            _wrap(owner, name, draw)

    # -- steps outside of the run --------------------------------------------------------------------------

    def end_guards(self) -> None:
        self._guards.close()
        self._may_step = True

    def _allow_steps(self, stock: Callable[..., object], *args: object, **kwargs: object) -> object:
        before, self._may_step = self._may_step, True
        try:
            return stock(*args, **kwargs)
        finally:
            self._may_step = before

    def _guard_torch(self, module: Any) -> None:
        def check(optimizer: Any, args: object, kwargs: object) -> None:
            if self._may_step:
                return
            # FSDP and DeepSpeed make a step with zeros to create the optimizer's state.
            parameters = (one for group in optimizer.param_groups for one in group["params"])
            gradients = [one.grad for one in parameters if one.grad is not None]
            if not gradients or any(one.is_sparse or one.any() for one in gradients):
                reasons = "".join(f"\nThis Accelerate loop has another shape: {one}." for one in self._unedited)
                _stop_loop(TORCH_LOOP + reasons)

        if hasattr(module, "register_optimizer_step_pre_hook"):  # since PyTorch 2.0
            self._guards.callback(module.register_optimizer_step_pre_hook(check).remove)

    def _guard_mlx(self, module: Any) -> None:
        def check(stock: Callable[..., object], *args: object, **kwargs: object) -> object:
            if not self._may_step:
                _stop_loop(MLX_LOOP)
            return stock(*args, **kwargs)

        _wrap(module.Optimizer, "apply_gradients", check)


def install() -> None:
    """Install the hooks, but only under ``gradientmail run`` or ``gradientmail compare``."""
    if VARIABLE not in os.environ or any(isinstance(finder, Hooks) for finder in sys.meta_path):
        return
    hooks = Hooks()
    hooks.install()
    if _splits_work() and sys.hexversion >= 0x030B0000 and importlib.util.find_spec("gradientmail_hf"):
        hooks.edit_loops()
    if WITHHELD in os.environ:
        importlib.import_module("gradientmail_variables").install(os.environ[WITHHELD].split())


def _seed_numpy_in(owner: object, *names: str) -> None:
    """Let functions that draw from NumPy's global generator do the same on all machines, unless the script seeds it.

    Otherwise each machine would train on the held-out data of the others.
    """
    random = importlib.import_module("numpy.random")
    common = random.MT19937(0)

    def draw(stock: Callable[..., object], *args: object, **kwargs: object) -> object:
        own = random.get_bit_generator()
        if own.seed_seq is None:  # numpy.random.seed was called
            return stock(*args, **kwargs)
        random.set_bit_generator(common)
        try:
            return stock(*args, **kwargs)
        finally:
            random.set_bit_generator(own)

    for name in names if hasattr(common, "seed_seq") else ():  # since NumPy 1.25
        _wrap(owner, name, draw)


def _splits_work() -> bool:
    return os.environ.get("GRADIENTMAIL_SPLIT_WORK") == "1"


def _seeding_numpy(undo: contextlib.ExitStack, seed: int) -> None:
    random = importlib.import_module("numpy.random")
    own = random.get_bit_generator() if hasattr(random, "get_bit_generator") else None
    # The system's entropy has 128 bits, and a seed of ours at most 32.
    if getattr(getattr(own, "seed_seq", None), "entropy", 0) >= 2**32:
        undo.callback(random.set_bit_generator, own)
        random.set_bit_generator(random.MT19937(seed))


def _seed_stream_shuffle(module: Any) -> None:
    """A stream's ``shuffle`` without a seed ignores the global generators."""

    def shuffle(
        stock: Callable[..., object], stream: object, seed: object = None, *args: object, **kwargs: object
    ) -> object:
        return stock(stream, 0 if seed is None and _splits_work() else seed, *args, **kwargs)

    _wrap(module.IterableDataset, "shuffle", shuffle)


def _seed_random_split(module: Any) -> None:
    """The same for PyTorch's ``random_split``."""
    torch = sys.modules["torch"]  # it is still being imported, and can't make a generator yet
    unseeded, seeds = torch.default_generator.initial_seed(), itertools.count()

    def split(stock: Callable[..., object], *args: object, **kwargs: object) -> object:
        if len(args) < 3 and torch.initial_seed() == unseeded:
            kwargs.setdefault("generator", torch.Generator().manual_seed(next(seeds)))
        return stock(*args, **kwargs)

    _wrap(module, "random_split", split)


def _seed_fit(module: Any) -> None:
    """``fit`` reads its shuffled loaders into a dataset, just before its trainer seeds the global generators."""

    def fit(stock: Callable[..., object], *args: object, **kwargs: object) -> object:
        if _splits_work():
            _seeding_numpy(contextlib.ExitStack(), 0)
            if (torch := sys.modules["torch"]).initial_seed() >= 2**32:  # the system's has 64 bits
                torch.default_generator.manual_seed(0)
        return stock(*args, **kwargs)

    for kind in (module.SentenceTransformer, module.CrossEncoder):
        if hasattr(kind, "fit"):
            _wrap(kind, "fit", fit)


def _seed_step_estimate(module: Any) -> None:
    """Axolotl counts its steps in a random packing, before it applies its seed. So each start has another length."""

    def count(stock: Callable[..., object], *args: object, **kwargs: object) -> object:
        with (torch := importlib.import_module("torch")).random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(0)
            return stock(*args, **kwargs)

    if hasattr(module, "calculate_total_num_steps"):
        _wrap(module, "calculate_total_num_steps", count)


def _wrap(owner: object, name: str, around: Callable[..., object]) -> None:
    wrapper = wrapped(stock := getattr(owner, name), around)
    if isinstance(owner, ModuleType) and hasattr(
        stock, "__self__"
    ):  # so that worker_init_fn=random.seed can be pickled
        wrapper.__module__, wrapper.__qualname__ = owner.__name__, name
    setattr(owner, name, wrapper)


def wrapped(stock: Callable[..., object], around: Callable[..., object]) -> Callable[..., object]:
    """Return a function that looks like ``stock``, and calls ``around`` with it and with its own arguments."""

    @functools.wraps(stock)
    def wrapper(*args: object, **kwargs: object) -> object:
        return around(stock, *args, **kwargs)

    vars(wrapper).setdefault("without_launcher", stock)
    return wrapper


def _dismiss_watcher() -> None:
    with contextlib.suppress(OSError):
        os.rmdir(os.environ.get(VARIABLE, ""))


def _advise_installing() -> str:
    return (
        "Install GradientMail in the command's environment, which needs Python 3.11 or newer:\n\n"
        f"    {sys.executable} -m pip install 'PATH_OF_YOUR_CLONE[obstore]'\n\n"
        "With uv, begin the command with: uv run --with 'PATH_OF_YOUR_CLONE[obstore]'\n"
    )


def _stop_loop(lines: str) -> NoReturn:
    missing = "" if importlib.util.find_spec("gradientmail_core") else f"\n{_advise_installing()}"
    _stop(
        "An optimizer began to step, and nothing has joined the run. Only the trainers of Hugging Face, Lightning and "
        "mlx-lm, and the usual Accelerate loops, join by themselves. "
        f"Add these lines to your loop, and run the same command again:\n\n{lines}{missing}"
    )


def _stop(reason: str) -> NoReturn:
    _dismiss_watcher()
    print(f"\ngradientmail run: Stopped, because this machine would train alone. {reason}", file=sys.stderr, flush=True)
    raise SystemExit(1)  # many loops catch every Exception, and continue with the next batch
