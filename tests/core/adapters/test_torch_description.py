"""Nodes compare the configurations of their models and adapters."""

import pytest

from gradientmail_core import RunMismatch
from tests.core.engine.test_same_model import join

peft = pytest.importorskip("peft")
nodes = pytest.importorskip("tests.hf.nodes")


def with_lora(alpha=8, **changes):
    return peft.get_peft_model(nodes.llama(**changes), peft.LoraConfig(lora_alpha=alpha, target_modules=["q_proj"]))


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"id2label": {0: "good", 1: "bad"}}, r"(?s)config.id2label.0: 'good' here, 'bad' in the run.*sort them"),
        ({"hidden_act": "relu"}, "config.hidden_act: 'relu' here, 'silu' in the run"),
        ({"alpha": 16}, "adapters.default.lora_alpha: 16 here, 8 in the run"),
    ],
)
def test_other_meaning_is_refused(tmp_path, changes, message):
    join(tmp_path, with_lora(id2label={0: "bad", 1: "good"}))
    with pytest.raises(RunMismatch, match=message):
        join(tmp_path, with_lora(**changes))


def test_kernel_cache_and_inactive_adapter_do_not_matter(tmp_path, caplog):
    join(tmp_path, with_lora())
    model = with_lora(attn_implementation="eager", use_cache=False, name_or_path="elsewhere")
    model.add_adapter("ref", peft.LoraConfig(r=2, target_modules=["v_proj"]))
    join(tmp_path, model)
    assert "differs" not in caplog.text
