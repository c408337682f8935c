from concurrent.futures import ThreadPoolExecutor, wait

import numpy as np
import pytest

from gradientmail_core.plugin.job_end import JobEnd
from gradientmail_hf import GradientMailCallback


@pytest.mark.parametrize(("has_change", "is_expected"), [(True, False), (False, True), (True, True)])
def test_late_machine_that_ends_first_takes_the_average_of_the_elder(tmp_path, has_change, is_expected):
    def end(value, has_elder):
        own = (["weight"], np.float32([value])) if value else None
        job_end = JobEnd("final", has_elder, True, GradientMailCallback(tmp_path), pytest.fail)
        return job_end.exchange(own, {"weight": 1}, is_expected=is_expected)

    with ThreadPoolExecutor() as threads:
        late = threads.submit(end, 2.0 if has_change else None, has_elder=True)
        assert not wait([late], 0.5).done
        assert end(1.0, has_elder=False) is None
        assert late.result()[1].tolist() == [1.0]
