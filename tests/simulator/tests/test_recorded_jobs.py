import json

import pytest

from tests.simulator.tests.recorded_jobs import JOBS, RECORD, simulate


@pytest.mark.essential
@pytest.mark.parametrize("name", JOBS)
def test_job_has_its_recorded_result(name):
    recorded = json.loads(RECORD.read_text())[name]
    assert simulate(name) == recorded | {"loss": pytest.approx(recorded["loss"], rel=1e-5)}
