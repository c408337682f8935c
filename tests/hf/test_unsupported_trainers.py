import pytest
from accelerate.utils import DistributedType

from gradientmail_core.errors import ConfigurationError
from gradientmail_hf.trainer_access import check_trainer
from tests.hf.nodes import RecordingCallback, make_trainer


def test_megatron_is_refused(tmp_path, monkeypatch):
    trainer = make_trainer(tmp_path, [])
    check_trainer(trainer)
    monkeypatch.setattr(trainer.accelerator.state, "distributed_type", DistributedType.MEGATRON_LM)
    with pytest.raises(ConfigurationError, match=r"Megatron-LM divides.*DDP \(torchrun\), FSDP2 or DeepSpeed"):
        RecordingCallback().attach(trainer)
