"""Lets the trainers of a process under ``gradientmail run`` join the run, and stops any other training.

Every Python process of the command imports this, also in an environment without GradientMail. So it needs only the
standard library of Python 3.7. It imports no framework: many programs set variables before they do so themselves.
"""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import json
import os
import sys
import weakref
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec, SourceFileLoader
from types import ModuleType, SimpleNamespace
from typing import Any, NoReturn

VARIABLE = "_GRADIENTMAIL_RUN"
"""Set for the command only. It names an empty directory, which the first process that joins the run removes."""
WITHHELD = "_GRADIENTMAIL_WITHHELD"
"""Set on a host: the names of the variables of the user's computer that hosts don't get by default."""
OWN_GPU = "_GRADIENTMAIL_GPU"
"""Set for a node that has one card: the id of that card, or empty if its machine has no other to use."""
LOADS = "_GRADIENTMAIL_LOADS"
"""Set on the user's computer if the command may get hosts."""
RANDOM_STATES = "_GRADIENTMAIL_RANDOM_STATES"
"""Set on a host that a script has started with ``on=``."""
START = "_GRADIENTMAIL_START"
"""The fields of the command's ``Start``, as JSON."""
OLDER_SEEDS = "_GRADIENTMAIL_OLDER_SEEDS"
"""Set if the mailbox holds a run that has begun with the older seeding scheme."""
LOADED_FILES = "gradientmail_core.utils.loaded_files"
CHAT_TEMPLATES = "transformers.utils.chat_template_utils"
ACCELERATE_LAUNCH = "accelerate.commands.launch"

_LOOP_CHOICES = """
 # Only if your loop has it (the names are those of your variables, in the function that calls split):
 #   a moving average       split(..., state=[ema]), also for an early stopper or a list of scores
 #   a best score           split(..., best="best_loss")
 #   early stopping         split(..., keep="waited"), and loader.stop() before its break
 #   a step counter         split(..., counter="global_step")
 #   accumulation           split(..., accumulate=4)
 #   a last step, a while   split(..., steps=1000); without epochs, one `for batch in loader` gets all steps
 #   validation by steps    split(..., every=500), and validate after the optimizer's step
 #   epochs from 1          loader.epochs(1)
 # A loop that makes its data with its own model, such as DQN, can't be shared.
 # The guide "Your own loop" (docs/loops.md) has further cases.
"""
TORCH_LOOP = f"""\
+from gradientmail_core import Session

 # right before the loop, after prepare() or setup(); for each `loader`, write the name of your training loader:
+loader = Session(model, split_work=True).attach(optimizer).split(loader, epochs=epochs)
-for epoch in range(epochs):
+for epoch in loader.epochs():
     for batch in loader:
+        if loader.is_mine:  # only forward and backward; sums, counters and averages stay outside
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
+        if loader.is_mine:  # sums, counters and averages stay outside
             optimizer.update(model, gradients(model, batch))
+            session.step()
{_LOOP_CHOICES}"""


class ImportHooks:
    """An entry of ``sys.meta_path`` that patches certain modules right after the program has imported them.

    Args:
        changes: For each module name, a function that gets the module and patches it.
    """

    def __init__(self, changes: dict[str, Callable[[Any], None]]) -> None:
        self.changes = changes
        self._searching: set[str] = set()

    def install(self) -> None:
        """Patch the modules that are imported already, and register this finder to patch the others at their import."""
        sys.meta_path.insert(0, self)
        for name, change in self.changes.items():
            if name in sys.modules:
                change(sys.modules[name])

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        """For a module to patch, return the other finders' spec, with a loader that patches it after executing it.

        Returns None for all other modules, so Python imports those as usual.
        """
        if name not in self.changes or name in self._searching:
            return None
        self._searching.add(name)  # the search below asks this finder again
        try:
            spec: Any = importlib.util.find_spec(name)
        finally:
            self._searching.remove(name)

        def load(original: Callable[[ModuleType], None], module: ModuleType) -> None:
            original(module)
            if module.__name__ == name:  # a loader may serve many modules
                self.changes[name](module)

        if spec is not None:
            _wrap(spec.loader, "exec_module", load)
        return spec  # type: ignore[no-any-return]


class Hooks(ImportHooks):
    """The import hooks of ``gradientmail run``, which each Python process of the command installs at its start.

    They make the trainers of Hugging Face, Lightning and mlx-lm join the run. They also stop the process if an
    optimizer steps although nothing has joined, because the machine would then train alone.
    """

    def __init__(self) -> None:
        self._loop_refusals: list[str] = []
        self._guards = contextlib.ExitStack()
        self._may_step = False
        self._before_join: Callable[[], None] = lambda: None
        self._note_training: Callable[[], None] = lambda: None
        self._sessions: weakref.WeakSet[Any] = weakref.WeakSet()
        changes: dict[str, Callable[[Any], None]] = {
            "transformers.trainer": lambda module: self._patch_trainer(module.Trainer, "train", "gradientmail_hf"),
            "lightning.pytorch.trainer.trainer": self._patch_lightning,
            "pytorch_lightning.trainer.trainer": self._patch_lightning,
            "mlx_lm.tuner.trainer": lambda module: self._patch_trainer(module, "train", "gradientmail_mlx"),
            "torch.optim.optimizer": self._guard_torch,
            "mlx.optimizers.optimizers": self._guard_mlx,
            "datasets.iterable_dataset": _seed_stream_shuffle,
            CHAT_TEMPLATES: self._keep_first_day,
            ACCELERATE_LAUNCH: _grant_grace_period,
            "gradientmail_hf.accelerate": self._yield_to_session,
            "gradientmail_core.session.session": lambda module: self._patch_join(module.Session),
        }
        super().__init__(changes)

    # -- joining -------------------------------------------------------------------------------------------

    def _patch_trainer(self, owner: object, name: str, integration: str) -> None:
        """Patch a trainer's entry point so that it trains through our integration, and so joins the run.

        If the script has joined with a session of its own, the original runs unchanged.

        Args:
            owner: The class or module that has the entry point.
            name: The name of the entry point, such as ``"train"`` or ``"fit"``.
            integration: The package, such as ``"gradientmail_hf"``, whose ``launched.train`` takes over.
        """

        def train(original: Callable[..., object], *args: object, **kwargs: object) -> object:
            if self._is_joined():
                return original(*args, **kwargs)
            try:
                launched = importlib.import_module(f"{integration}.launched")
            except (ImportError, SyntaxError) as error:
                _stop(f"Its trainer can't load GradientMail ({error}). {_advise_installing()}")
            return launched.train(original, *args, **kwargs)

        _wrap(owner, name, train)

    def edit_loops(self) -> None:
        """Hook into Python's loader, so that Accelerate loops in files loaded from now on are edited to join the run.

        The edits are made in memory, to the main script and to the user's modules.
        """
        editor = importlib.import_module("gradientmail_loops.loop_editor").LoopEditor(self._loop_refusals)
        _wrap(SourceFileLoader, "get_code", editor.get_code)
        sys.path_hooks.append(editor.find_script)

    def _yield_to_session(self, module: Any) -> None:
        """Patch ``SharedLoop``, so that an edited Accelerate loop runs as written if a ``Session`` has joined already.

        That happens when another file of the script joins the run itself. ``module`` is ``gradientmail_hf.accelerate``.
        """

        def create(cls: Any, *args: object, **kwargs: object) -> object:
            if self._is_joined() and "mailbox" not in kwargs:
                written_loop = importlib.import_module(
                    "gradientmail_core.launcher.startup.gradientmail_loops.written_loop"
                )
                return written_loop.WrittenLoop(*args, **kwargs)
            return object.__new__(cls)

        module.SharedLoop.__new__ = staticmethod(create)

    def _patch_lightning(self, module: Any) -> None:
        """Patch Lightning's ``Trainer.fit`` to join the run, and allow optimizer steps inside it before the join."""
        # Its tuners make steps that they take back. The strategy joins after them.
        _wrap(module.Trainer, "fit", self._call_allowing_steps)
        self._patch_trainer(module.Trainer, "fit", "gradientmail_lightning")

    def _is_joined(self) -> bool:
        """Return whether any session of this process is in a run right now."""
        return any(getattr(session, "is_joined", False) for session in self._sessions)

    def _patch_join(self, session_class: type) -> None:
        """Wrap ``join`` of a session class, so that the hooks learn when this process joins the run.

        A join tells the watcher process, records the session, and turns off the check against training alone.
        """

        def join(original: Callable[..., object], session: object, *args: object, **kwargs: object) -> object:
            _dismiss_watcher()
            self._note_training()
            self._before_join()
            joined = self._call_allowing_steps(original, session, *args, **kwargs)
            self._sessions.add(session)
            self._end_guards()
            return joined

        _wrap(session_class, "join", join)

    # -- the same data on all machines ---------------------------------------------------------------------

    def seed_generators(self) -> None:
        """Install the hooks that seed the global random generators, so that an unseeded script draws alike everywhere.

        Runs of older versions keep their seeding scheme.
        """
        if OLDER_SEEDS in os.environ:
            older = importlib.import_module("gradientmail_older_seeding")
            seeding = older.OlderSeeding(_wrap, self._is_joined, _splits_work())
        else:
            folder = f"{os.environ[VARIABLE]}-starts" if os.environ[VARIABLE] else ""
            module = importlib.import_module("gradientmail_seeding")
            seeding = module.Seeding(_wrap, self._is_joined, folder, _read_seeds())
            self._before_join = seeding.free_number
        ImportHooks(seeding.changes).install()

    def _keep_first_day(self, module: Any) -> None:
        """Patch ``datetime`` in transformers' chat templates, so that all machines write the same date into samples.

        The date is that of the first machine. It is fetched when a template first asks, and only in a shared job or on
        a host of ``on=``.
        """
        original = getattr(module, "datetime", None)

        def now() -> object:
            module.datetime = original
            if _splits_work() or RANDOM_STATES in os.environ:
                with contextlib.suppress(ImportError, SyntaxError):  # the trainer says how to install it
                    first_day = importlib.import_module("gradientmail_core.session.driver.first_day")
                    module.datetime = first_day.make_clock(os.environ["GRADIENTMAIL_MAILBOX"])
            return module.datetime.now()

        module.datetime = SimpleNamespace(now=now)

    def share_with_hosts(self) -> None:
        """Install the hooks that give hosts the cached models and Accelerate's configuration of the user's computer."""
        hub = importlib.import_module("gradientmail_hub")
        self._note_training = functools.partial(hub.note, is_training=True)
        changes = hub.list_changes()
        accelerate = importlib.import_module("gradientmail_accelerate")
        if accelerate.CONFIGS in os.environ:
            changes[accelerate.MODULE] = accelerate.patch
        ImportHooks(changes).install()

    # -- steps outside of the run --------------------------------------------------------------------------

    def _end_guards(self) -> None:
        """Turn off the checks that stop the process when an optimizer steps outside of the run."""
        self._guards.close()
        self._may_step = True

    def _call_allowing_steps(self, original: Callable[..., object], *args: object, **kwargs: object) -> object:
        """Call ``original``, and let optimizers step during that call, although nothing may have joined the run."""
        was_allowed = self._may_step
        self._may_step = True
        try:
            return original(*args, **kwargs)
        finally:
            self._may_step = was_allowed

    def _guard_torch(self, module: Any) -> None:
        """Register a hook for all PyTorch optimizers that stops the process if one steps before the run is joined.

        A step whose gradients are all zero is allowed.
        """

        def check(optimizer: Any, args: object, kwargs: object) -> None:
            if self._may_step:
                return
            # FSDP and DeepSpeed make a step with zeros to create the optimizer's state.
            parameters = (parameter for group in optimizer.param_groups for parameter in group["params"])
            gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
            if not gradients or any(gradient.is_sparse or gradient.any() for gradient in gradients):
                _stop_loop(TORCH_LOOP, self._loop_refusals)

        if hasattr(module, "register_optimizer_step_pre_hook"):  # since PyTorch 2.0
            self._guards.callback(module.register_optimizer_step_pre_hook(check).remove)

    def _guard_mlx(self, module: Any) -> None:
        """Patch MLX's optimizers to stop the process if one applies gradients before the run is joined."""

        def check(original: Callable[..., object], *args: object, **kwargs: object) -> object:
            if not self._may_step:
                _stop_loop(MLX_LOOP)
            return original(*args, **kwargs)

        _wrap(module.Optimizer, "apply_gradients", check)


def _shorten_interrupt(original: Callable[..., None], error_type: type, error: BaseException, trace: object) -> None:
    """Report an uncaught exception, but Ctrl-C without its traceback, which passes through our hooks for imports."""
    if error_type is KeyboardInterrupt:
        original(error_type, KeyboardInterrupt(*error.args), None)
    else:
        original(error_type, error, trace)


def install() -> None:
    """Install the launcher's hooks in this process, once. ``sitecustomize`` calls this when Python starts.

    It does nothing outside of ``gradientmail run`` and ``gradientmail compare``.
    """
    if VARIABLE not in os.environ or any(isinstance(finder, Hooks) for finder in sys.meta_path):
        return
    if not sys.flags.dev_mode:
        sys.excepthook = functools.partial(_shorten_interrupt, sys.excepthook)
    if sys.hexversion >= 0x030B0000:  # an older Python can't train
        _watch_loaded_files()
    hooks = Hooks()
    if RANDOM_STATES in os.environ:  # the script runs as on the user's computer, which has none of these changes
        hooks.changes = {name: hooks.changes[name] for name in (CHAT_TEMPLATES, ACCELERATE_LAUNCH)}
        hooks.install()
    else:
        hooks.install()
        hooks.seed_generators()
        can_edit_loops = sys.hexversion >= 0x030B0000  # the editor needs Python 3.11
        if _splits_work() and can_edit_loops and importlib.util.find_spec("gradientmail_hf"):
            hooks.edit_loops()
    if WITHHELD in os.environ or LOADS in os.environ:
        hooks.share_with_hosts()
    if OWN_GPU in os.environ:
        importlib.import_module("gradientmail_variables").keep_card(os.environ[OWN_GPU])
    if WITHHELD in os.environ:
        importlib.import_module("gradientmail_variables").install(os.environ[WITHHELD].split())


def _watch_loaded_files() -> None:
    """Start to remember the code that this process loads, without importing the library, which takes time."""
    if LOADED_FILES not in sys.modules:
        path = os.path.normpath(os.path.join(__file__, "../../../utils/loaded_files.py"))
        loader = SourceFileLoader(LOADED_FILES, path)
        sys.modules[LOADED_FILES] = importlib.util.module_from_spec(ModuleSpec(LOADED_FILES, loader, origin=path))
        loader.exec_module(sys.modules[LOADED_FILES])
    sys.modules[LOADED_FILES].LOADED_FILES.start()


def _splits_work() -> bool:
    """Return whether the machines of this command share one job's steps, according to the environment."""
    return os.environ.get("GRADIENTMAIL_SPLIT_WORK") == "1"


def _read_seeds() -> str:
    """Return the hexadecimal number that was drawn for this start, or an empty string if it has none."""
    return str(json.loads(os.environ.get(START, "{}")).get("seeds", ""))


def _seed_stream_shuffle(module: Any) -> None:
    """Patch ``IterableDataset.shuffle`` of ``datasets`` to use the start's seed in a shared job if it gets no seed.

    Without a seed, that method ignores the global generators, so each machine would get another order.
    """

    def shuffle(
        original: Callable[..., object], stream: object, seed: object = None, *args: object, **kwargs: object
    ) -> object:
        if seed is None and _splits_work():
            seed = int(_read_seeds()[:8] or "0", 16)
        return original(stream, seed, *args, **kwargs)

    _wrap(module.IterableDataset, "shuffle", shuffle)


def _grant_grace_period(module: Any) -> None:
    """Patch ``accelerate launch``, which would kill the script five seconds after a signal, with its last steps unsent.

    Our own launcher kills it once the grace period is over.
    """

    def stop(script: Any) -> None:
        if script.poll() is None:
            script.terminate()
        script.wait()

    module._terminate_process_tree = stop


def _wrap(owner: object, name: str, around: Callable[..., object]) -> None:
    """Replace the function ``name`` of a class, module or object with one that calls ``around(original, ...)``."""
    original = getattr(owner, name)
    wrapper = wrapped(original, around)
    if isinstance(owner, ModuleType) and hasattr(original, "__self__"):
        # So that worker_init_fn=random.seed can be pickled.
        wrapper.__module__ = owner.__name__
        wrapper.__qualname__ = name
    setattr(owner, name, wrapper)


def wrapped(original: Callable[..., object], around: Callable[..., object]) -> Callable[..., object]:
    """Return a function that looks like ``original``, and calls ``around(original, *args, **kwargs)``.

    Its attribute ``without_launcher`` is the function from before any such wrapping.
    """

    @functools.wraps(original)
    def wrapper(*args: object, **kwargs: object) -> object:
        return around(original, *args, **kwargs)

    vars(wrapper).setdefault("without_launcher", original)
    return wrapper


def _dismiss_watcher() -> None:
    """Remove the command's marker directory, so that the watcher process doesn't warn that nothing has joined."""
    with contextlib.suppress(OSError):
        os.rmdir(os.environ.get(VARIABLE, ""))


def _advise_installing() -> str:
    """Return the text that tells the user how to install GradientMail into this Python's environment."""
    return (
        "Install GradientMail in the command's environment, which needs Python 3.11 or newer:\n\n"
        f"    {sys.executable} -m pip install 'PATH_OF_YOUR_CLONE[obstore]'\n\n"
        "With uv, begin the command with: uv run --with 'PATH_OF_YOUR_CLONE[obstore]'\n"
    )


def _stop_loop(lines: str, refusals: Sequence[str] = ()) -> NoReturn:
    """Exit the process because a training loop hasn't joined the run, and show the user the lines to add.

    Args:
        lines: The diff that makes a loop join.
        refusals: The reasons why Accelerate loops of the script couldn't be edited automatically.
    """
    reasons = (
        "".join(f"\n\nThis Accelerate loop can't be shared as it is: {refusal}.\n\n" for refusal in refusals) or " "
    )
    install_advice = "" if importlib.util.find_spec("gradientmail_core") else f"\n{_advise_installing()}"
    _stop(
        "An optimizer began to step, and nothing has joined the run. Only the trainers of Hugging Face, Lightning and "
        f"mlx-lm, and the usual Accelerate loops, join by themselves.{reasons}"
        f"Add these lines to your loop, and run the same command again:\n\n{lines}{install_advice}"
    )


def _stop(reason: str) -> NoReturn:
    """Print that this machine would train alone, with the ``reason``, and exit the process with code 1."""
    _dismiss_watcher()
    print(f"\ngradientmail run: Stopped, because this machine would train alone. {reason}", file=sys.stderr, flush=True)
    raise SystemExit(1)  # many loops catch every Exception, and continue with the next batch
