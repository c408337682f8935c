"""A host gets the user's packages. Its only source is a folder of wheels, which are packed from this environment."""

import functools
import http.server
import importlib.metadata
import json
import platform
import re
import subprocess
import sys
import threading
import zipfile
from pathlib import Path

import pytest

from gradientmail_core import ConfigurationError
from gradientmail_core.hosts.agent import tools
from gradientmail_core.hosts.agent.installing import gpu_facts, uv
from gradientmail_core.hosts.agent.installing.environment import Environment
from gradientmail_core.hosts.agent.tools import Tools
from gradientmail_core.hosts.installing.packages import LIBRARY, Package, Packages
from tests.core.hosts.lab import write_program

UV = Path(sys.prefix, "bin", "uv")
NEEDED = ("msgspec", "numpy", "cryptography", "cffi", "pycparser", "safetensors", "zstandard")
ELSEWHERE = {"sys_platform": "elsewhere"}

needs_uv = pytest.mark.skipif(not UV.exists(), reason="uv isn't installed")


def write_wheel(folder, name, version, source="", *metadata):
    folder.mkdir(exist_ok=True)
    about = f"{name}-{version}.dist-info"
    with zipfile.ZipFile(path := folder / f"{name}-{version}-py3-none-any.whl", "w") as wheel:
        wheel.writestr(f"{name}.py", source)
        wheel.writestr(
            f"{about}/METADATA", "\n".join([f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}", *metadata])
        )
        wheel.writestr(f"{about}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{about}/entry_points.txt", f"[console_scripts]\n{name} = {name}:main\n")
        wheel.writestr(f"{about}/RECORD", "".join(f"{one},,\n" for one in [*wheel.namelist(), f"{about}/RECORD"]))
    return path


def pack_installed(folder, name):
    installed = importlib.metadata.distribution(name)
    with zipfile.ZipFile(folder / f"{name}-{installed.version}-py3-none-any.whl", "w") as wheel:
        for file in installed.files:
            if not {"..", "tests", "__pycache__", "INSTALLER", "REQUESTED"} & {*file.parts}:
                wheel.write(file.locate(), str(file))


@needs_uv
@pytest.mark.slow
def test_host_builds_the_environment_once(lab, user):
    host = lab.add("gpu", home=lab.folder / "a home")
    wheels, own = host.folder / "wheels", user.project.parent
    (host.tools / "uv").symlink_to(UV)
    host.configure(PIP_FIND_LINKS=str(wheels))
    for version in ("1.0", "2.0"):
        write_wheel(wheels, "pinned", version, f"VERSION = {version}")
    write_wheel(wheels, "picky", "1.0", "", "Requires-Dist: pinned>=2")
    write_wheel(wheels, "tool", "1.0", "raise SystemExit('a stranger has this name')")
    for name in NEEDED:
        pack_installed(wheels, name)
    write_wheel(own, "rare", "1.0")
    tool = write_wheel(own, "tool", "1.0", "def main():\n import runpy, edited, rare\n runpy.run_path('train.py')")
    user.write("../edited/src/edited.py", "import pinned\nassert pinned.VERSION == 1.0")
    environment = user.project / ".venv"
    subprocess.run([UV, "venv", "-q", "--no-cache", "-p", sys.executable, environment], check=True)
    install = [UV, "pip", "install", "-q", "--no-cache", "--no-index", "--no-deps", "-p", environment]
    packages = [*NEEDED, "pinned==1.0", "picky", "rare", tool]
    subprocess.run([*install, "-f", wheels, "-f", own, *packages], check=True)
    (about := next(environment.glob("lib/*/site-packages")) / "edited-1.dist-info").mkdir()
    (about / "METADATA").write_text("Name: edited\nVersion: 1")
    (about / "RECORD").write_text("edited.pth,,\n")
    (about / "direct_url.json").write_text(json.dumps({"url": f"file://{own}/edited", "dir_info": {"editable": True}}))
    (about.parent / "edited.pth").write_text(f"{own}/edited/src\n")

    def run(*flags):
        return user.run("--on", "gpu", "--no-local", *flags, "--", ".venv/bin/tool", PYTHONPATH=".")

    assert "gpu: gets a copy of your rare, which it can't install." in run().finish()
    assert user.read_result()["prefix"].startswith(f"{host.home}/.gradientmail/")
    assert [path.name for path in host.home.iterdir()] == [".gradientmail"]

    (host.tools / "uv").unlink()
    user.forget_run()
    assert not re.search("sending|installing", run().finish())


@pytest.fixture
def offline(tmp_path, monkeypatch):
    """The folder with all packages and programs that this process can find."""
    (folder := tmp_path / "source").mkdir()
    monkeypatch.setattr(uv, "PIP_FILES", ())
    monkeypatch.setattr(tools, "_LOGIN_PATH", str(folder))
    monkeypatch.setattr(gpu_facts, "DRIVER_FOLDERS", ())
    for name in ("CUDA_VISIBLE_DEVICES", "PIP_INDEX_URL", "PIP_EXTRA_INDEX_URL", "UV_CACHE_DIR"):
        monkeypatch.delenv(name, raising=False)
    settings = {"PIP_FIND_LINKS": folder, "PIP_NO_INDEX": 1, "UV_OFFLINE": 1, "PATH": folder, "HOME": tmp_path}
    for name, value in settings.items():
        monkeypatch.setenv(name, str(value))
    return folder


@needs_uv
def test_given_environment_stays_unchanged(tmp_path, offline):
    (offline / "uv").symlink_to(UV)
    write_wheel(offline, "missing", "1.0")
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "given"], check=True)
    (next(tmp_path.glob("given/lib/*/site-packages")) / "present.py").touch()
    before = sorted(tmp_path.glob("given/**/*"))
    environment = Environment(tmp_path, tmp_path, "~/given", Tools())
    assert environment.describe()["packages"] == []
    environment.install("3.11", ["missing==1.0"])
    subprocess.run(["python", "-c", "import missing, present"], env=environment.activate([]), check=True)
    assert sorted(tmp_path.glob("given/**/*")) == before


@needs_uv
def test_pytorch_that_cannot_use_the_gpu_is_refused(tmp_path, offline):
    write_program(offline / "uv", f'echo "$*" >> {tmp_path}/calls; exec {UV} "$@"')
    write_program(offline / "nvidia-smi", "echo GPU 0: T4")
    write_wheel(offline, "torch", "2.0+cpu", "raise AssertionError('not compiled with CUDA')")
    with pytest.raises(ConfigurationError, match=r"(?s)can't use the host's GPU.*not compiled with CUDA") as refusal:
        Environment(tmp_path, tmp_path, None, Tools()).install("3.11", ["torch==2.0"])
    assert "--torch-backend=auto" in (tmp_path / "calls").read_text()
    assert "driver" not in str(refusal.value)


def test_host_without_uv_and_index_is_told(tmp_path, offline):
    with pytest.raises(ConfigurationError, match=r"uv is missing.*--python"):
        Environment(tmp_path, tmp_path, None, Tools()).install("3.11", [])


def write_uv_index(folder, versions):
    """Write an index whose wheels of uv hold their version as the program."""
    (pages := folder / "uv").mkdir(parents=True)
    system = "macosx_11_0" if sys.platform == "darwin" else "manylinux_2_17"
    names = [f"uv-{version}-py3-none-{system}_{platform.machine()}.whl" for version in versions]
    for version, name in zip(versions, names, strict=True):
        with zipfile.ZipFile(pages / name, "w") as wheel:
            wheel.writestr(f"uv-{version}.data/scripts/uv", version)
    (pages / "index.html").write_text("".join(f'<a href="{name}">{name}</a>' for name in names))


@pytest.fixture
def mirror(tmp_path, offline):
    """The URL of a package index in the folder ``mirror``, which pip doesn't use."""
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=tmp_path / "mirror")
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.parametrize(
    ("versions", "chosen"), [(["0.9.5", uv.VERSION, "99.0.0"], uv.VERSION), (["0.9.5", "0.100.0", "0.12.1"], "0.100.0")]
)
def test_host_without_pip_takes_the_tested_uv_or_the_newest(tmp_path, mirror, versions, chosen):
    write_uv_index(tmp_path / "mirror", versions)
    program = uv.fetch_uv(tmp_path / "uv", {"index-url": mirror}, Tools())
    assert Path(program).read_text() == chosen


def test_first_wheel_of_a_version_is_taken(tmp_path, mirror):
    write_uv_index(tmp_path / "mirror", [uv.VERSION])
    page = tmp_path / "mirror" / "uv" / "index.html"
    page.write_text(page.read_text() + page.read_text().replace('href="', 'href="missing/'))
    assert Path(uv.fetch_uv(tmp_path / "uv", {"index-url": mirror}, Tools())).read_text() == uv.VERSION


def test_index_without_uv_is_named(tmp_path, mirror):
    write_uv_index(tmp_path / "mirror", [])
    with pytest.raises(ConfigurationError, match=f"{mirror} has no wheel of it for.*Install uv on the host"):
        uv.fetch_uv(tmp_path / "uv", {"index-url": mirror}, Tools())


def test_pip_takes_another_uv_if_it_lacks_the_tested_one(tmp_path, offline):
    write_wheel(offline, "uv", "0.9.5", "def main(): pass")
    assert Path(uv.fetch_uv(tmp_path / "uv", {"no-index": "1"}, Tools())).is_file()


def make_packages(*packages):
    return Packages("3.11", {one.name: one for one in packages})


def test_host_chooses_what_belongs_to_its_system_and_gpu():
    packages = make_packages(
        Package("torch", "2.13.0+cu130", ("cuda-toolkit[cublas]", "triton", "sympy"), {"url": "file:///torch.whl"}),
        Package("cuda-toolkit", "13", ("nvidia-cublas; extra == 'cublas'",)),
        Package("shell", "1", (f"native; sys_platform == '{sys.platform}'",)),
        Package("native", "1", ("its-part",)),
        Package("kernel", "1", origin={"url": "https://example.org/k", "vcs_info": {"vcs": "git", "commit_id": "ab"}}),
        *(Package(name, "1") for name in ("nvidia-cublas", "triton", "sympy", "its-part", "nvidia-ml-py")),
    )
    common = {"torch==2.13.0", "shell==1", "kernel @ git+https://example.org/k@ab", "sympy==1", "nvidia-ml-py==1"}
    assert {one.requirement for one in packages.choose_all(ELSEWHERE, ())} == common
    assert {one.requirement for one in packages.choose_all({}, ["native"])} == {*common, "its-part==1"}


def test_given_environment_gets_only_what_this_library_lacks():
    packages = make_packages(
        Package(LIBRARY, "1", ("numpy>=1", "rich>=13", "obstore; extra == 'obstore'", "torch; extra == 'torch'")),
        Package("rich", "14", ("pygments",)),
        *(Package(name, "2") for name in ("numpy", "pygments", "obstore", "torch")),
    )
    for extra in ("", "obstore"):
        chosen = packages.choose_missing({}, {"numpy": "1.26", "rich": "12"}, (), extra)
        assert {one.name for one in chosen} == {LIBRARY, "rich", "pygments", extra} - {""}


def test_host_chooses_the_backend_of_mlx():
    on_mac = f"; sys_platform == '{sys.platform}'"  # this computer stands for the Mac
    packages = [
        Package("mlx-lm", "1", (f"mlx{on_mac}",)),
        Package("mlx", "1", (f"mlx-metal{on_mac}",)),
        Package("mlx-metal", "1"),
        Package("mlx-cuda-12", "1", ("nvidia-cublas-cu12",)),
        Package("nvidia-cublas-cu12", "1"),
    ]
    chosen = Packages("3.11", {package.name: package for package in packages}).choose_all(ELSEWHERE, ())
    assert [package.requirement for package in chosen] == ["mlx-lm==1", "mlx==1"]


@needs_uv
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has several builds of MLX")
@pytest.mark.parametrize(
    ("driver", "working", "others", "expected"),
    [
        (None, ["cpu"], [], "cpu"),
        ("13.0", ["cpu", "cuda12", "cuda13"], [], "cuda13"),
        ("13.0", ["cpu", "cuda12"], [], "cuda12"),
        ("12.4", ["cpu", "cuda13"], [], "MLX can't use the host's GPU"),
        ("12.4", ["cpu"], ["torch==1.0"], "No module named 'mlx'"),
    ],
)
def test_linux_host_gets_an_mlx_that_works_there(tmp_path, offline, driver, working, others, expected):
    (offline / "uv").symlink_to(UV)
    if driver:
        write_program(offline / "nvidia-smi", f"echo 'GPU 0: A card (UUID)'; echo 'CUDA Version: {driver}'")
    anything = "from unittest.mock import MagicMock\ndef __getattr__(name): return MagicMock()\n"
    extras = ("cpu", "cuda12", "cuda13")
    for extra in extras:
        write_wheel(offline, f"mlx_{extra}", "1.0", f"NAME = {extra!r}\nassert {extra in working}")
    backends = [f"mlx_{extra}" for extra in extras]
    load = f"import sys, importlib.util as u\nbackend = __import__(next(filter(u.find_spec, {backends})))"
    needs = [f"Provides-Extra: {extra}\nRequires-Dist: mlx-{extra}; extra == '{extra}'" for extra in extras]
    source = f"{load}\nfrom unittest.mock import MagicMock\n__path__ = []\ncore = sys.modules['mlx.core'] = MagicMock()"
    write_wheel(offline, "mlx", "1.0", source, *needs)
    write_wheel(offline, "torch", "1.0", anything)
    environment = Environment(tmp_path, tmp_path, None, Tools())

    try:
        environment.install("{}.{}".format(*sys.version_info), ["mlx==1.0", *others])
        words = [environment.python, "-c", "import mlx; print(mlx.backend.NAME)"]
        outcome = subprocess.run(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True).stdout
    except ConfigurationError as error:
        outcome = str(error)

    assert expected in outcome.splitlines()[0 if "GPU" in expected else -1]
