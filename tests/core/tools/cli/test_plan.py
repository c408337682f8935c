import json
import re
from pathlib import Path

import pytest
from cyclopts import CoercionError

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.tools.cli.main import run_command
from gradientmail_core.tools.cli.model_size import find_model_size

FAST = ["--nodes", "2", "--bandwidth", "10Gbit", "--step-seconds", "0.1"]


@pytest.fixture(autouse=True)
def local_hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_ENDPOINT", tmp_path.as_uri())


def test_plan_answers_what_machines_are_worth_and_cost(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    picture, file = tmp_path / "out" / "plan.png", tmp_path / "out" / "plan.json"
    files = ["--picture", str(picture), "--json", str(file)]
    assert run_command(["plan", *FAST, "--parameters", "10M", "--machine-price", "2/hour", *files]) == 0
    output = capsys.readouterr().out
    assert "Your 20,000 steps take 33 minutes on one machine, and about 17 minutes on 2." in output
    price = re.search(r"the training costs \$1\.11 on one, and \$([\d.]+) on 2", output)
    assert price is not None and 1.11 < float(price[1]) < 2
    assert "2 machines are worth about 2.0" in output and "Each machine costs $" in output
    assert 'GradientMailStrategy(mailbox="s3://my-bucket/run-1")' in output
    assert picture.read_bytes()[:4] == b"\x89PNG"
    plan = json.loads(file.read_text())
    assert plan["recommended"]["useful_share"] > 0.95 and plan["recommended"]["egress_dollars_per_node_day"] > 0
    assert len(plan["compared"]) > 2
    assert "470 MB of host memory" in output and plan["host_memory_bytes_per_node"] == 22 * 10**7 + 250 * 10**6
    assert plan["alone_seconds"] == 2000 and 1000 < plan["seconds"] < 1050 and plan["is_worth_it"]


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ("--parameters 1B --steps 200", "Joining and leaving take the time"),
        ("--parameters 100M --steps 2000 --step-seconds 0.5 --max-cost 0.1/day", "merge too rarely"),
    ],
)
def test_plan_advises_against_a_second_machine(options: str, reason: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_command(["plan", *options.split()]) == 0
    output = capsys.readouterr().out
    assert "A second machine isn't worth it" in output and reason in output
    assert "day" not in output and "Use:" not in output


@pytest.mark.parametrize(("steps", "is_worth_it"), [(200, False), (1000, True)])
def test_plan_names_the_default_budget_if_that_makes_merges_rare(steps, is_worth_it, capsys):
    options = ["plan", "--parameters", "1B", "--bandwidth", "1Gbit", "--steps", str(steps)]
    assert run_command(options) == 0
    output = " ".join(capsys.readouterr().out.split())
    assert ("Use:" in output) == is_worth_it and "faster connection" not in output
    remedy = re.search(r"The default budget of \$25 a day .* Compare with (--max-cost \d+/day)", output)[1]
    assert "limits it" not in output

    assert run_command([*options, *remedy.split()]) == 0
    output = capsys.readouterr().out
    assert f"Use: `gradientmail run URL {remedy} --" in output and "budget" not in output


def test_long_training_shows_the_price_of_a_day(capsys: pytest.CaptureFixture[str]) -> None:
    assert run_command(["plan", "--parameters", "40M", "--steps", "500000", "--step-seconds", "2"]) == 0
    output = capsys.readouterr().out
    assert "take 12 days on one machine, and about 5.8 days on 2" in output and "Per machine and day" in output


def test_plan_with_a_budget_names_it_as_a_setting(tmp_path):
    file = tmp_path / "plan.json"
    assert run_command(["plan", *FAST, "--parameters", "10M", "--max-cost", "20/day", "--json", str(file)]) == 0
    assert json.loads(file.read_text())["recommended"]["name"] == "max_cost=20/day"


def test_size_comes_from_a_name_or_a_configuration(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    config = tmp_path / "gpt2" / "resolve" / "main" / "config.json"
    config.parent.mkdir(parents=True)
    config.write_text(
        json.dumps({"n_embd": 768, "n_layer": 12, "n_head": 12, "vocab_size": 50257, "n_positions": 1024})
    )
    assert run_command(["plan", *FAST, "--config", str(config), "--store", "r2", "--steps", "20"]) == 0
    output = capsys.readouterr().out
    assert "124 M parameters is a guess" in output and "Cloudflare R2" in output and "$0.00 for downloads" in output
    for model in ("gpt2-124m", "gpt2", str(config.parent)):
        assert find_model_size(None, model, None).parameters == pytest.approx(124e6, rel=0.01)


@pytest.mark.parametrize(
    ("options", "latencies"), [("--store r2", (0.12, 0.2)), ("--latency 0.15 --write-latency 0.6", (0.15, 0.6))]
)
def test_writes_have_their_own_latency(options, latencies, tmp_path: Path) -> None:
    file = tmp_path / "plan.json"
    assert run_command(["plan", *FAST, "--parameters=1M", "--steps=20", *options.split(), "--json", str(file)]) == 0
    plan = json.loads(file.read_text())
    assert (plan["latency"], plan["write_latency"]) == latencies


def test_connection_is_measured(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_command(["plan", "--parameters", "1M", "--step-seconds", "0.1", "--measure", str(tmp_path)]) == 0
    assert "a store of your own" in capsys.readouterr().out
    assert not list(tmp_path.rglob("*large*"))


@pytest.mark.parametrize("size", ["1.5", "3", "-1B", "many"])
def test_impossible_sizes_are_rejected(size: str) -> None:
    with pytest.raises(CoercionError):
        run_command(["plan", *FAST, f"--parameters={size}"])


def test_invalid_arguments(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match="No model size"):
        run_command(["plan", *FAST])
    with pytest.raises(ConfigurationError, match=r"absent\.json is not a model configuration"):
        run_command(["plan", *FAST, "--config", str(tmp_path / "absent.json")])
    (tmp_path / "odd.json").write_text("{}")
    with pytest.raises(ConfigurationError, match="lacks the hidden size"):
        run_command(["plan", *FAST, "--config", str(tmp_path / "odd.json")])
    with pytest.raises(CoercionError, match="is not a bandwidth such as 100Mbit"):
        run_command(["plan", "--parameters", "10M", "--bandwidth", "wide"])
    with pytest.raises(CoercionError, match="is not one of s3, r2"):
        run_command(["plan", "--parameters", "10M", "--store", "ftp"])
    with pytest.raises(ConfigurationError, match="given twice"):
        run_command(["plan", "--parameters", "10M", "--config", "config.json"])
    with pytest.raises(ConfigurationError, match="doesn't contain a size"):
        run_command(["plan", "--model", "my-model"])


def test_plan_says_when_two_machines_are_slower_than_one(capsys: pytest.CaptureFixture[str]) -> None:
    options = "plan --parameters 5M --bandwidth 0.8Mbit --step-seconds 0.6 --steps 200 --store own"
    assert run_command(options.split()) == 0
    output = capsys.readouterr().out
    assert "which is slower than one" in output and "With --dtype BF16 or --lora, it is less" in output


@pytest.mark.parametrize(
    ("options", "text", "worth"),
    [
        ("--lora --steps 300", "2 of your 4", r"(1\.9|2\.0)"),
        ("--lora --steps 1200", "all 4", r"(3\.9|4\.0)"),
        ("--steps 3000", "3 of your 4", r"2\.[89]"),
    ],
)
def test_plan_says_for_how_many_machines_a_job_is_long_enough(options, text, worth, capsys) -> None:
    assert run_command(f"plan --parameters 1M --nodes 4 --step-seconds 4 --store own {options}".split()) == 0
    output = " ".join(capsys.readouterr().out.split())
    assert f"long enough for {text} machines" in output and re.search(f"are worth about {worth}", output)


def test_plan_promises_little_of_four_machines_in_a_short_job(capsys: pytest.CaptureFixture[str]) -> None:
    options = "plan --parameters 5M --lora --dtype BF16 --nodes 4 --step-seconds 0.6 --steps 40 --store own"
    assert run_command(options.split()) == 0
    output = capsys.readouterr().out
    worth = re.search(r"4 machines are worth about (\d\.\d)", output)
    assert worth is not None and 1.2 < float(worth[1]) < 2 and "2 of your 4 machines" in output


def test_only_training_on_the_processor_depends_on_this_computer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def plan_seconds(slowdown: float, *flags: str) -> float:
        monkeypatch.setattr("gradientmail_core.tools.cli.plan.measure_slowdown", lambda: slowdown)
        options = "plan --parameters 10M --step-seconds 0.2 --steps 100 --bandwidth 1Gbit --store own"
        assert run_command([*options.split(), *flags, "--json", str(tmp_path / "plan.json")]) == 0
        assert ("this computer's processor" in capsys.readouterr().out) == ("--cpu" in flags)
        return json.loads((tmp_path / "plan.json").read_text(encoding="utf-8"))["seconds"]

    assert plan_seconds(5.0) == plan_seconds(1.0)
    assert 1.2 * plan_seconds(1.0, "--cpu") < plan_seconds(5.0, "--cpu")


@pytest.mark.parametrize(
    ("options", "says_so"),
    [("--model tiny-1M --lora", True), ("--model tiny-1M", False), ("--parameters 1M --lora", False)],
)
def test_plan_says_when_it_takes_a_whole_model_for_adapters(capsys, options, says_so):
    assert run_command(["plan", *FAST, "--steps", "40", "--machine-price", "2", *options.split()]) == 0
    output = capsys.readouterr().out
    assert ("counts all parameters of the model" in output) == says_so
    assert "At $0.08 an hour for a machine, or $2.00 a day" in output


@pytest.mark.parametrize(
    "option",
    [
        "--nodes=1",
        "--nodes=100000",
        "--steps=1T",
        "--step-seconds=1e-9",
        "--bandwidth=1bit",
        "--latency=1h",
        "--eval-every=5",
    ],
)
def test_absurd_values_are_refused_before_any_forecast(option, monkeypatch):
    monkeypatch.delattr("gradientmail_core.tools.cli.plan.forecast_job")
    with pytest.raises(ConfigurationError, match=option.partition("=")[0]):
        run_command(["plan", "--parameters=1M", option])


def test_machines_share_all_evaluations_but_the_last(tmp_path, capsys):
    options = "plan --parameters 1M --steps 1000 --step-seconds 3 --store own"
    for name, more in (("without", ""), ("plan", "--eval-every 100 --eval-seconds 100")):
        assert run_command([*options.split(), *more.split(), "--json", str(tmp_path / name)]) == 0
    assert "10 evaluations of 100 s" in capsys.readouterr().out
    without, plan = (json.loads((tmp_path / name).read_text()) for name in ("without", "plan"))
    assert plan["alone_seconds"] == 4000 and plan["seconds"] - without["seconds"] == pytest.approx(900 / 2 + 100)
    assert plan["recommended"]["sync_every"] == pytest.approx(500 / plan["merges"], abs=1)


def test_plan_counts_the_machines_own_provider_and_the_quota(tmp_path, capsys):
    options = "plan --parameters 1M --steps 1000 --step-seconds 2 --store hf --traffic-price 1/GB --machine-price 1"
    assert run_command([*options.split(), "--json", str(tmp_path / "plan")]) == 0
    plan, output = json.loads((tmp_path / "plan").read_text()), " ".join(capsys.readouterr().out.split())
    dollars = (plan["upload_bytes_per_node"] + plan["download_bytes_per_node"]) / 1e9
    assert plan["provider_dollars_per_node"] == pytest.approx(dollars) and plan["store_dollars_per_node"] == 0
    assert f"${2 * (dollars + plan['seconds'] / 86_400):.2f} on 2" in output
    assert "Rent machines with free traffic" in output and "1,000 API requests" in output
