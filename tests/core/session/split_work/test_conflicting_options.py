import pytest

from gradientmail_core import DiLoCo, FactoredGossip, Session
from gradientmail_core.errors import ConfigurationError
from gradientmail_core.sim.node import ToyModel


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"algorithm": FactoredGossip()}, "gossip has none"),
        ({"algorithm": DiLoCo(global_batch_size=8)}, "Leave global_batch_size out"),
        ({"ranks": 2}, "Leave ranks out"),
        ({"role": "either"}, "use role='both' or 'learner'"),
        ({"split_work": "no"}, "Use True or False"),
    ],
)
def test_contradicting_settings_are_refused(options, message, tmp_path):
    with pytest.raises(ConfigurationError, match=message):
        Session(ToyModel(), mailbox=tmp_path, **{"split_work": True} | options)
