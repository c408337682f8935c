"""The runs that released commits wrote, for tests."""

import hashlib
import json
import tarfile
from pathlib import Path

from safetensors import safe_open

from gradientmail_core.tools.cli.main import run_command

RUNS = Path(__file__).parent / "runs"
TAPE = "c57d8d8"


def read_digests(name):
    """Return the digest of what each commit has exported, by commit and case."""
    paths = sorted(RUNS.glob(f"*/{name}"))
    return {(path.parent.name, case): digest for path in paths for case, digest in json.loads(path.read_text()).items()}


EXPORTS, JOBS = read_digests("exports.json"), read_digests("jobs.json")
EVALUATING_JOBS = read_digests("evaluating.json")
HOSTED_JOBS = read_digests("hosted.json")


def unpack(commit, case, folder):
    """Return the path of a new mailbox with the run."""
    with tarfile.open(RUNS / commit / f"{case}.tar.xz") as archive:
        archive.extractall(folder / "run", filter="data")
    return folder / "run"


def export(mailbox, **options):
    """Return the digest of the exported file, which is beside the mailbox."""
    target = mailbox.with_suffix(".safetensors")
    assert run_command(["export", str(mailbox), str(target)]) == 0
    return hash_export(target, **options)


def hash_export(path: Path, *, with_metadata: bool = True) -> str:
    """Return the digest of a file's tensors and metadata, in a fixed order. The safetensors package has none."""
    with safe_open(path, "numpy") as file:
        metadata = file.metadata() if with_metadata else {}
        data = b""
        header: dict[str, object] = {"__metadata__": dict(sorted(metadata.items()))} if metadata else {}
        for name in sorted(file.keys()):
            array, dtype = file.get_tensor(name), file.get_slice(name).get_dtype()
            header[name] = {"dtype": dtype, "shape": array.shape, "data_offsets": [len(data), len(data) + array.nbytes]}
            data += array.tobytes()
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-(8 + len(text)) % 64)
    return hashlib.sha256(len(text).to_bytes(8, "little") + text + data).hexdigest()


def migrate(mailbox, *options):
    assert run_command(["migrate", str(mailbox), *options]) == 0


def read_objects(folder, without=None):
    """The contents of all files by key, except for those in one folder."""
    paths = [path for path in folder.rglob("*") if path.is_file() and without not in path.relative_to(folder).parts]
    return {path.relative_to(folder).as_posix(): path.read_bytes() for path in paths}


def edit_json(path, **changes):
    path.write_text(json.dumps(json.loads(path.read_text()) | changes))
