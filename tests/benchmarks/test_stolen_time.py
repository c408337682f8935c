from benchmarks.stolen_time import read_ticks


def test_stolen_time_is_a_share_of_the_wanted_time_without_the_idle_one(tmp_path):
    statistics, readings = tmp_path / "stat", []
    for counts in ("100 0 10 500 5 0 1 40", "150 5 25 900 50 2 4 65"):
        statistics.write_text(f"cpu  {counts} 0 0\ncpu0 1 2 3 4 5 6 7 8 0 0\n")
        readings.append(read_ticks(statistics))
    assert readings[1].find_stolen_share(readings[0]) == 0.25


def test_system_without_statistics_reports_none(tmp_path):
    ticks = read_ticks(tmp_path / "stat")
    assert ticks.find_stolen_share(ticks) == 0.0
