"""One loop makes the usual mistakes with its own state. The comparison finds each, and its remedies mend them."""

import pytest

from tests.core.tools.compare.test_scripts import find_faults

LOOP = """
import copy, torch
from gradientmail_core import Session
torch.manual_seed(0)
net = torch.nn.Linear(4, 1)
rows = torch.randn(40, 4)
optimizer = torch.optim.Adam(net.parameters(), 0.01)
best_loss, scale, average = 99, 2, copy.deepcopy(net)
loader = torch.utils.data.DataLoader(rows, 4)
loader = Session(net, split_work=True).attach(optimizer).split(loader, epochs=4)
best_weights = copy.deepcopy(net.state_dict())
for epoch in loader.epochs():
    if epoch == 2:
        scale = 1
    total = 0
    for batch in loader:
        loss = net(scale * batch).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        total += loss.item() * len(batch)
        average.weight.data.lerp_(net.weight.data, 0.1)
    print(f"epoch {epoch}: {total / len(loader.dataset):.4f}")
    if (score := net(rows).square().mean().item()) < best_loss:
        best_loss, best_weights = score, copy.deepcopy(net.state_dict())
torch.save({"best": best_weights, "average": average.state_dict(), "optimizer": optimizer.state_dict()}, "final.pt")
"""
REMEDIES = {
    "epoch == 2": "epoch >= 2",
    "loss = net(scale * batch).square().mean()\n        loss.backward()": (
        "if loader.is_mine:\n            loss = net(scale * batch).square().mean(); loss.backward()"
    ),
    "epochs=4": 'epochs=4, state=[average], best="best_loss"',
}


@pytest.mark.long
def test_usual_mistakes_are_found(tmp_path):
    remedies = {row.name: row.remedy for row in find_faults(LOOP + "print(total)", tmp_path)}
    advice = {
        "gradients": "epoch >=",
        "printed means": "loader.is_mine",
        "best and saved weights": 'best="best_loss"',
        "final files": "state=[average]",
        "start after the end": "must do without what the steps set",
    }
    assert remedies.keys() == advice.keys()
    assert all(words in remedies[name] for name, words in advice.items())


@pytest.mark.soak
@pytest.mark.parametrize("takes_turns", [False, True])
def test_remedies_mend_them(tmp_path, takes_turns):
    script = LOOP
    for mistake, remedy in REMEDIES.items():
        script = script.replace(mistake, remedy)
    assert find_faults(script, tmp_path, takes_turns) == []
