from gradientmail_core.algorithms.job_rate import compute_noise_cosine
from gradientmail_core.job.capacity import Capacity
from gradientmail_core.protocol.job_records import Holder
from gradientmail_core.protocol.records import JobMeasures
from gradientmail_core.protocol.step_sets import NO_STEPS

HOLDERS = [Holder(name, "0", NO_STEPS, since=0) for name in "abcd"]


def test_noise_of_an_optimizer_without_momentum_rests_no_node():
    measures = JobMeasures(2.0, 2.0, -compute_noise_cosine(0.9**4, 2))
    assert Capacity(240, 100, measures, HOLDERS[3], HOLDERS[:3], is_like_adam=False).has_place
    assert not Capacity(240, 100, measures, HOLDERS[3], HOLDERS[:3]).has_place


def test_trials_of_a_short_job_are_far_apart():
    def count_trials(free):
        views = (Capacity(300, free, JobMeasures(12.0, 12.0), own, [*{*HOLDERS} - {own}]) for own in HOLDERS)
        return sum(view.needs_trial(0) for view in views)

    assert [count_trials(free) for free in (300, 290, 220, 200)] == [0, 1, 1, 2]
