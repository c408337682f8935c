"""Nodes compare the configurations of their models and adapters."""

import pytest
import torch
from torch.utils.data import DataLoader, Dataset, Subset, TensorDataset

from gradientmail_core import RunMismatch
from gradientmail_core.adapters.description.torch_description import describe_held_out, describe_learning_rates
from tests.core.membership.test_same_model import join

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


class Unreadable(Dataset):
    def __len__(self):
        return 4


def test_subsets_are_compared_by_their_indices():
    one, same, other = (describe_held_out(DataLoader(Subset(Unreadable(), rows))) for rows in ([0, 1], [1, 0], [0, 2]))
    assert one == same != other
    assert describe_held_out(Unreadable()) == {"samples": 4}


def test_tensors_are_compared_by_their_values():
    assert describe_held_out(TensorDataset(torch.ones(3))) != describe_held_out(TensorDataset(torch.zeros(3)))


def test_learning_rate_is_the_one_before_the_schedule():
    optimizer = torch.optim.SGD(torch.nn.Linear(1, 1).parameters(), 0.5)
    torch.optim.lr_scheduler.LinearLR(optimizer)
    assert describe_learning_rates([optimizer]) == {"learning_rate": [0.5]}
