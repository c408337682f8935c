from gradientmail_core.membership.reported_loss import TrainingLoss


def test_average_since_the_last_call() -> None:
    loss = TrainingLoss()
    assert loss.average() is None
    for value in (2.0, 4.0, float("nan")):
        loss.report(value)
    assert loss.average() == 3.0
    assert loss.average() == 3.0, "the last average counts until there are new losses"
    loss.report(1.0)
    assert loss.average() == 1.0


def test_losses_are_read_only_a_few_times_a_second() -> None:
    loss = TrainingLoss()
    for value, now in ((1.0, 10.0), (100.0, 10.1), (3.0, 10.3)):
        loss.sample(value, now)
    assert loss.average() == 2.0
