import pytest

from gradientmail_core.engine.same_job import check_continues
from gradientmail_core.errors import RunMismatch
from gradientmail_core.protocol.job_records import Job


def test_a_longer_job_continues_one_that_nobody_trains():
    check_continues(Job(100), Job(200), "s3://bucket/run-1", is_trained=False)
    with pytest.raises(RunMismatch, match="s3://bucket/run-2"):
        check_continues(Job(100), Job(200), "s3://bucket/run-1", is_trained=True)


@pytest.mark.parametrize("job", [Job(50), Job(200, epoch_steps=10)])
def test_no_other_job_does(job):
    with pytest.raises(RunMismatch, match="same data"):
        check_continues(Job(100), job, "s3://bucket/run-1", is_trained=False)
