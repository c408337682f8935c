"""What was public stays public."""

import inspect
from unittest.mock import Mock

import lightning
import numpy as np
import pytest
from lightning.pytorch.demos.boring_classes import BoringModel

import gradientmail_core as gm
from gradientmail_core.compat.old_members import MEMBERS
from gradientmail_core.mailbox.urls import parse_s3_url
from gradientmail_lightning import GradientMailStrategy
from scripts.list_public_names import list_public_names, read_list, write_list
from tests.core.mailbox.servers import given_credentials


@pytest.fixture(scope="module")
def names():
    return list_public_names()


def test_nothing_public_is_gone(names):
    assert sorted(read_list() - names) == [], "keep the old names working: gradientmail_core/compat/deprecated.py"


def test_new_names_are_listed(names):
    assert sorted(names - read_list()) == [], "run: python scripts/list_public_names.py"


def test_removed_argument_is_noticed(names, monkeypatch):
    signature = inspect.signature(gm.Session.close)
    without = signature.replace(parameters=[signature.parameters["self"]])
    monkeypatch.setattr(gm.Session.close, "__signature__", without, raising=False)
    assert "gradientmail_core.Session.close(within=)" in names - list_public_names()


def test_list_only_grows(tmp_path):
    path = tmp_path / "names.txt"
    write_list({"b"}, path)
    write_list({"a", "b"}, path)
    with pytest.raises(SystemExit, match=r"gone.*\n  b"):
        write_list({"a", "c"}, path)
    assert path.read_text() == "a\nb\n"


def test_methods_of_plugins_are_guarded(names):
    assert "gradientmail_lightning.GradientMailStrategy.leave_run(within=)" in names
    assert "gradientmail_hf.GradientMailCallback.set_options" in names


def test_set_options_accepts_the_keywords_of_387cbfd(tmp_path):
    strategy = GradientMailStrategy(mailbox=tmp_path, own_order=False, evaluate="global")
    unset = (
        "algorithm",
        "max_cost",
        "syncer",
        "role",
        "secret",
        "close_timeout",
        "remote_checkpoint_every",
        "callbacks",
    )
    given = {"mailbox": tmp_path / "b", "split_work": True, "min_nodes": 3, "lease_timeout": 9, "progress_timeout": 20}
    strategy.set_options(node="b", encrypt=False, **given, **dict.fromkeys(unset))
    assert {name: getattr(strategy, name) for name in given} == given
    assert (strategy.fixed_name, strategy.own_order, strategy.evaluate) == ("b", False, "global")


def test_leave_run_within_merges_the_last_steps(tmp_path):
    class Leaving(BoringModel):
        def on_train_batch_end(self, *_):
            if self.global_step == 3:
                session = self.trainer.strategy.session
                self.trainer.strategy.leave_run(within=30)
                assert session.has_ended
                self.trainer.should_stop = True

    model, merged, strategy = Leaving(), BoringModel(), GradientMailStrategy(mailbox=tmp_path, split_work=False)
    lightning.Trainer(strategy=strategy, accelerator="cpu", max_steps=9, barebones=True).fit(model)
    gm.load_latest(merged, mailbox=tmp_path)
    assert model.global_step == 3 and merged.layer.weight.equal(model.layer.weight)


def test_methods_of_all_exported_classes_are_guarded(names):
    assert "gradientmail_core.S3Mailbox.from_location(credential_provider=)" in names


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("method", ["from_location", "at"])
async def test_location_with_a_credential_provider(method, moto_server):
    provider = Mock(wraps=given_credentials)
    location = parse_s3_url(moto_server.url(method, "obstore"))
    mailbox = getattr(gm.S3Mailbox, method)(location, credential_provider=provider)
    await mailbox.put("key", b"body")
    assert await mailbox.get("key") == b"body" and provider.called
    await mailbox.close()


def test_old_members_lead_to_public_ones(names):
    for owner, members in MEMBERS.items():
        public = owner.replace("Mixin", "Strategy")
        renamed = [new for new in members.values() if isinstance(new, str) and "." not in new]
        for member in (*members, *renamed):
            assert any(name.endswith(f".{public}.{member}") for name in names)


def test_old_keywords_of_a_method():
    ones = np.ones(2, np.float32)
    with pytest.warns(DeprecationWarning, match="theta|into"):
        old = gm.SGD().step(theta=ones, delta=ones, state={}, version=1, participants=2, into=None)  # type: ignore[call-arg]  # old names
    assert repr(old) == repr(gm.SGD().step(ones, ones, {}, 1, 2))
