"""The demo's settings."""

import argparse
from dataclasses import replace

import pytest

from demo.settings import BUILT_IN, BUILT_IN_SETTINGS, Settings, add_settings, settings_from
from gradientmail_core import DiLoCo
from gradientmail_core.errors import ConfigurationError


def test_settings_round_trip_through_the_command_line() -> None:
    settings = Settings(steps=7, width=64, lr=3e-4)
    parser = argparse.ArgumentParser()
    add_settings(parser)
    assert settings_from(parser.parse_args(settings.arguments())) == settings


@pytest.mark.parametrize(
    ("flags", "model", "expected"),
    [
        ([], None, Settings()),
        (["--width=64"], None, replace(BUILT_IN_SETTINGS, width=64)),
        (["--model=gone", "--steps=7"], BUILT_IN, replace(BUILT_IN_SETTINGS, steps=7)),
    ],
)
def test_each_model_has_its_defaults(flags, model, expected) -> None:
    parser = argparse.ArgumentParser()
    add_settings(parser)
    assert settings_from(parser.parse_args(flags), model) == expected


def test_merging_has_the_defaults_of_the_library() -> None:
    assert Settings().algorithm() == DiLoCo()


def test_impossible_settings_are_explained() -> None:
    with pytest.raises(ConfigurationError, match="fragments"):
        Settings(sync_every=2, fragments=3).algorithm()
