import subprocess
import sys

from gradientmail_core.adapters.file_claims import claim_file

CLAIM_AND_WAIT = """
import sys
from pathlib import Path
from gradientmail_core.adapters.file_claims import claim_file
claim = claim_file(Path(sys.argv[1]))
print(claim is not None, flush=True)
sys.stdin.read()
"""


def test_claim_ends_with_the_process_that_holds_it(tmp_path):
    path = tmp_path / "folder" / "name.lock"
    command = [sys.executable, "-c", CLAIM_AND_WAIT, str(path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as other:
        assert other.stdout is not None and other.stdout.readline() == "True\n"
        assert claim_file(path) is None
        other.kill()
        other.wait()
    claim = claim_file(path)
    assert claim is not None
    claim.release()
    assert not path.exists()


def test_unusable_folder_can_not_be_claimed(tmp_path):
    (tmp_path / "file").touch()
    assert claim_file(tmp_path / "file" / "name.lock") is None
