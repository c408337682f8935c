"""A host gets the build of PyTorch that is nearest to the user's, and that works on its cards."""

import subprocess
import sys

import pytest

from gradientmail_core import ConfigurationError
from gradientmail_core.hosts.agent.installing import compiling
from gradientmail_core.hosts.agent.installing.environment import Environment
from gradientmail_core.hosts.agent.installing.gpu_facts import Card, GpuFacts, read_gpu_facts
from gradientmail_core.hosts.agent.installing.torch_builds import AUTO, PLAIN, USUAL, OwnTorch, order_builds, read_build
from gradientmail_core.hosts.agent.tools import Tools
from gradientmail_core.hosts.installing.packages import Package, Packages
from tests.core.hosts.lab import write_program
from tests.core.hosts.test_environment import UV, needs_uv, offline, write_wheel  # noqa: F401

PYTHON = "{}.{}".format(*sys.version_info)
CU128 = {"build": "cu128", "names_build": True}
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has several builds")


@pytest.fixture
def source(offline):  # noqa: F811
    (offline / "uv").symlink_to(UV)
    return offline


def add_cards(folder, *models, driver="580.65", capability=""):
    listed = "; ".join(f"echo 'GPU {number}: {model} (UUID: GPU-{number}a)'" for number, model in enumerate(models))
    answers = f"-L) {listed};; *driver_version) echo {driver};; *compute_cap) echo {capability};; *) exit 2;;"
    write_program(folder / "nvidia-smi", f'case "$1" in {answers} esac')


def add_torch(folder, version, trial="pass", *metadata):
    source = f"import os\ndef ones(*_, **__):\n {trial}\n from unittest.mock import MagicMock\n return MagicMock()"
    write_wheel(folder, "torch", version, source, *metadata)


def install(folder, *requirements, given=None):
    environment = Environment(folder, folder, given, Tools())
    if given:
        environment.describe()
    return environment.install(PYTHON, requirements, torch=CU128)


@pytest.mark.parametrize(
    ("own", "capabilities", "cuda", "first"),
    [
        (OwnTorch("2.9.1", "cu128", True), [8.9], 13, ["cu128", PLAIN, "cu126"]),
        (OwnTorch("2.9.1", "cu128", True), [7.0], 13, ["cu128"]),
        (OwnTorch("2.9.1", "cu128", True), [8.9, 6.1], 13, ["cu126"]),
        (OwnTorch("2.13.0", "cu130"), [8.9], 13, [PLAIN, "cu130", "cu132", "cu134", "cu129"]),
        (OwnTorch("2.13.0", "cu130"), [8.9], 12, ["cu129", "cu128", "cu126"]),
        (OwnTorch("2.9.1", "cu128", True), [12.1], 13, ["cu129", "cu130"]),
        (OwnTorch("2.13.0", "cu130"), [7.0], 13, ["cu126"]),
        (OwnTorch("2.9.1", "cu126", True), [12.0], 13, [PLAIN, "cu128", "cu129", "cu130"]),
        (OwnTorch("2.13.0", "cpu", True), [None], None, [PLAIN, "cu130"]),
        (OwnTorch("2.20.0", "cu140", True), [9.0], 14, ["cu140"]),
        (OwnTorch("2.13.0", "cu130"), [], None, [AUTO, USUAL]),
    ],
)
def test_builds_are_tried_from_the_nearest_that_can_work(own, capabilities, cuda, first):
    gpus = GpuFacts(tuple(Card("0", "a card", capability) for capability in capabilities), cuda)
    assert order_builds(own, gpus, has_own_index=False)[: len(first)] == first


def test_amd_card_gets_a_build_for_rocm(source):
    write_program(source / "rocm_agent_enumerator", "echo gfx000; echo gfx1100")
    gpus = read_gpu_facts(Tools())
    assert gpus.cards == (Card("0", "gfx1100"),)
    assert order_builds(OwnTorch("2.9.1", "rocm6.4"), gpus, False)[:2] == ["rocm6.4", AUTO]
    assert not any(build.startswith("cu") for build in order_builds(OwnTorch("2.9.1", "cu128"), gpus, False))


def test_build_is_read_from_the_version_or_its_file():
    assert read_build("2.9.1+rocm6.4", "") == "rocm6.4"
    assert read_build("2.9.1", "cuda: Optional[str] = '12.8'\nhip: Optional[str] = None") == "cu128"
    assert read_build("2.9.1", "cuda: Optional[str] = None") == "cpu"


def test_only_visible_cards_count(source, monkeypatch):
    add_cards(source, "old", "new", driver="570.1", capability="'6.1\n8.9'")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "GPU-1")
    assert read_gpu_facts(Tools()) == GpuFacts((Card("GPU-1", "new", 8.9),), 12)


def test_leftovers_of_another_build_stay_here():
    names = ("nvidia-nccl-cu12", "nvidia-cuda-runtime-cu12", "triton", "nvidia-ml-py", "nvidia-modelopt")
    packages = {name: Package(name, "1") for name in names} | {"torch": Package("torch", "2.5.1.post303")}
    chosen = {package.requirement for package in Packages("3.11", packages).choose_all({}, ())}
    assert chosen == {"torch==2.5.1", "nvidia-ml-py==1", "nvidia-modelopt==1"}


@needs_uv
@on_linux
def test_next_build_replaces_one_without_kernels(tmp_path, source):
    add_cards(source, "V100")
    add_torch(source, "2.9.1+cu128", "raise RuntimeError('no kernel image')", "Requires-Dist: nvidia-new")
    add_torch(source, "2.9.1+cu126", "pass", "Requires-Dist: cuda-bindings==12")
    add_torch(source, "2.9.1+cu130")
    for name, version in [("nvidia_new", "1"), ("cuda_bindings", "12"), ("cuda_bindings", "13")]:
        write_wheel(source, name, version)
    for build in ("cu126", "cu130"):
        write_wheel(source, "torchvision", f"1+{build}")
    write_wheel(source, "torchaudio", "1", "raise RuntimeError('compiled with different CUDA versions')")

    outcome = install(tmp_path, "torch==2.9.1", "torchvision==1", "torchaudio==1", "cuda-bindings==13")

    assert outcome["versions"] == {"torch": "2.9.1+cu126", "torchvision": "1+cu126", "cuda-bindings": "12"}
    assert (outcome["torch_build"], list(outcome["failures"])) == ("cu126", ["torchaudio"])


@needs_uv
@on_linux
@pytest.mark.parametrize(("second_card", "works"), [("pass", True), ("raise RuntimeError('no kernel image')", False)])
def test_full_card_is_passed_over(tmp_path, source, second_card, works):
    add_cards(source, "A100", "A100")
    full = "if os.environ['CUDA_VISIBLE_DEVICES'] == '0': raise RuntimeError('CUDA error: out of memory')"
    add_torch(source, "2.9.1+cu128", f"{full}\n {second_card}")
    if works:
        assert install(tmp_path, "torch==2.9.1")["torch_build"] == "cu128"
    else:
        with pytest.raises(ConfigurationError, match="no kernel image"):
            install(tmp_path, "torch==2.9.1")


@needs_uv
@on_linux
def test_remedies_for_an_old_driver_work(tmp_path, source, monkeypatch):
    add_cards(source, "T4", driver="470.1")
    add_torch(
        source, "2.9.1", f"assert os.path.exists('{tmp_path}/new'), 'The NVIDIA driver on your system is too old'"
    )
    with pytest.raises(ConfigurationError, match=r"update the host's driver.*--env CUDA_VISIBLE_DEVICES=-1"):
        install(tmp_path, "torch==2.9.1")

    with monkeypatch.context() as flags:
        flags.setenv("CUDA_VISIBLE_DEVICES", "-1")
        assert "trains on its CPU" in install(tmp_path, "torch==2.9.1")["warnings"][0]
    (tmp_path / "new").touch()
    assert install(tmp_path, "torch==2.9.1")["warnings"] == []

    (tmp_path / "new").unlink()  # the driver breaks between two starts
    with pytest.raises(ConfigurationError, match="too old"):
        install(tmp_path, "torch==2.9.1")


@needs_uv
def test_given_pytorch_without_gpu_is_named(tmp_path, source):
    add_cards(source, "T4")
    add_torch(source, "2.9.1+cpu", "raise AssertionError('Torch not compiled with CUDA')")
    subprocess.run([UV, "venv", "-q", "--no-cache", "-p", sys.executable, tmp_path / "own"], check=True)
    subprocess.run(
        [UV, "pip", "install", "-q", "--no-cache", "-p", tmp_path / "own", *source.glob("*.whl")], check=True
    )
    (warning,) = install(tmp_path, given="own")["warnings"]
    assert "can't use its GPU" in warning and "not compiled with CUDA" in warning


@needs_uv
@on_linux
def test_older_driver_gets_the_last_release_that_it_runs(tmp_path, source):
    add_cards(source, "A100", driver="570.1")
    add_torch(source, "2.16.0", f"open('{tmp_path}/tried', 'w'); assert False, 'The driver is too old'")
    for version in ("2.9.1+cu128", "2.14.1+cu126"):
        add_torch(source, version)
    write_wheel(source, "torchvision", "0.31.0", "", "Requires-Dist: torch==2.16.0")
    write_wheel(source, "torchvision", "0.29.1+cu126", "", "Requires-Dist: torch==2.14.1")

    outcome = install(tmp_path, "torch==2.16.0", "torchvision==0.31.0")

    assert outcome["versions"] == {"torch": "2.14.1+cu126", "torchvision": "0.29.1+cu126"}
    assert not (tmp_path / "tried").exists()


@needs_uv
@on_linux
def test_older_driver_behind_a_mirror_gets_the_last_release_for_it_on_pypi(tmp_path, source):
    add_cards(source, "A100", driver="570.1")
    for version in ("2.16.0", "2.11.0"):
        add_torch(source, version, "assert False, 'The driver is too old'")
    add_torch(source, "2.10.0")
    assert install(tmp_path, "torch==2.16.0")["versions"] == {"torch": "2.10.0"}


@needs_uv
@on_linux
def test_companion_without_the_hosts_build_is_replaced_by_an_earlier_release(tmp_path, source):
    add_cards(source, "A100", driver="570.1")
    add_torch(source, "2.14.1+cu126")
    write_wheel(source, "torchvision", "0.29.1+cu126", "", "Requires-Dist: torch==2.14.1")
    outcome = install(tmp_path, "torch==2.14.1", "torchvision==0.29.2")
    assert outcome["versions"]["torchvision"] == "0.29.1+cu126" and not outcome["failures"]


@needs_uv
@on_linux
def test_torchaudio_for_another_cuda_is_left_out_beside_a_pytorch_from_pypi(tmp_path, source):
    add_cards(source, "A100", driver="570.1")
    add_torch(source, "2.10.0")
    write_wheel(source, "torchaudio", "2.11.0", "raise OSError('libcudart.so.13: cannot open shared object file')")
    outcome = install(tmp_path, "torch==2.16.0", "torchaudio==2.11.0")
    assert outcome["versions"] == {"torch": "2.10.0"} and "libcudart.so.13" in outcome["failures"]["torchaudio"]


def test_gpu_host_without_a_compiler_is_told_the_command(source, monkeypatch):
    monkeypatch.delenv("CC", raising=False)
    monkeypatch.setattr(compiling, "find_program", lambda name: name == "dnf")
    assert compiling.warn_of_compiler(Tools()) == ""
    add_cards(source, "L4")
    assert compiling.warn_of_compiler(Tools()).endswith("dnf install -y gcc")


@needs_uv
@on_linux
def test_python_without_headers_stays_if_uv_has_no_other_and_is_named(tmp_path, source, monkeypatch):
    add_cards(source, "L4")
    add_torch(source, "2.9.1+cu128")
    monkeypatch.setattr(compiling, "_FIND_HEADER", "raise OSError")
    outcome = install(tmp_path, "torch==2.9.1")
    assert outcome["torch_build"] == "cu128" and "its Python has no headers" in outcome["warnings"][0]


@needs_uv
def test_headers_are_named_for_the_version_of_the_given_python(tmp_path, source, monkeypatch):
    add_cards(source, "L4")
    add_torch(source, "2.9.1+cu128")
    monkeypatch.setattr(compiling, "_FIND_HEADER", "raise OSError")
    monkeypatch.setattr(compiling, "find_program", lambda name: name == "apt-get")
    subprocess.run([UV, "venv", "-q", "--no-cache", "-p", sys.executable, tmp_path / "own"], check=True)
    environment = Environment(tmp_path, tmp_path, "own", Tools())
    environment.describe()
    assert environment.install("3.99", ["torch==2.9.1"])["warnings"][0].endswith(f" python{PYTHON}-dev")


def test_broken_driver_is_named(source):
    write_program(source / "nvidia-smi", "echo 'Driver/library version mismatch'; exit 18")
    assert read_gpu_facts(Tools()) == GpuFacts(obstacle="nvidia-smi fails: Driver/library version mismatch")
