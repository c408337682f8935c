"""A setting of the algorithm that is passed to a session or a plugin gets an error that names its place."""

import datetime
from functools import partial

import pytest

import gradientmail_core as gm
from tests.simulator.node import ToyModel


@pytest.fixture(params=["session", "hf", "lightning", "mlx"])
def construct(request, tmp_path):
    if request.param == "session":
        return partial(gm.Session, ToyModel(), mailbox=tmp_path)
    if request.param == "mlx":
        return partial(pytest.importorskip("gradientmail_mlx").train, None, None, [], mailbox=tmp_path)
    module = pytest.importorskip(f"gradientmail_{request.param}")
    return partial(module.GradientMailCallback if request.param == "hf" else module.GradientMailStrategy, tmp_path)


@pytest.mark.parametrize(
    ("settings", "place"),
    [
        ({"compression": "zstd"}, "DiLoCo(compression=...)"),
        ({"sync_every": 5, "delta_dtype": "F4"}, "DiLoCo(delta_dtype=..., sync_every=...)"),
        ({"sync_every": 5, "mix2": gm.All()}, "FactoredGossip(mix2=..., sync_every=...)"),
    ],
)
def test_error_names_the_place(construct, settings, place):
    with pytest.raises(gm.ConfigurationError) as error:
        construct(**settings)
    assert f"algorithm={place}" in str(error.value)


def test_other_unknown_argument_is_a_plain_type_error(construct):
    with pytest.raises(TypeError, match="unexpected keyword argument 'colour'"):
        construct(colour="red")


def test_timeout_is_lightnings(tmp_path):
    from gradientmail_lightning import GradientMailDDPStrategy

    minute = datetime.timedelta(minutes=1)
    assert GradientMailDDPStrategy(tmp_path, timeout=minute)._timeout == minute
