from tests.core.membership.parts import Place, make_run


async def test_jitter_stays_within_a_tenth(place: Place) -> None:
    host = place.host("a")
    drawn = [host.add_jitter(10.0) for _ in range(200)]
    assert 9.0 <= min(drawn) < 9.5 and 10.5 < max(drawn) <= 11.0


def test_run_is_described_by_its_manifest() -> None:
    run = make_run()
    assert (run.id, run.fragment_count) == (run.manifest.run, 2)
