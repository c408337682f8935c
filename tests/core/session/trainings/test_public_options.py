"""A changed option of a public script gets no finished model, unless that option is the machine's.

The descriptions show no effect of any option, as if the script used it only in its loss.
"""

from pathlib import Path

import pytest

from gradientmail_core.session.trainings.machine_options import is_number
from tests.core.session.trainings.test_same_training import EQUAL, judge, make

SCRIPTS = {
    section.partition("\n")[0]: [word.partition("=")[::2] for word in section.partition("\n")[2].split()]
    for section in Path(__file__).with_name("public_options.txt").read_text().split("\n\n")[1:]
}
OF_THE_MACHINE = {
    "outputs": "cache_dir log_dir logging_dir out_dir output output_dir overwrite_cache project save_dir do_train",
    "saving": "checkpointing_steps checkpoints_total_limit save_every save_freq save_interval save_steps "
    "save_strategy save_total_limit hub_model_id hub_token push_to_hub",
    "logging": "log_every log_every_n_steps log_interval logging_steps print_freq project_name report_to "
    "steps_per_report wandb_project wandb_run_name with_tracking",
    "devices": "ddp_static_graph device dist_backend dist_url fsdp gpu local_rank world_size",
    "workers": "dataloader_num_workers num_workers preprocessing_num_workers workers",
    "memory and speed": "activation_checkpointing amp clear_cache_threshold compile eval_batch_size fp16 "
    "grad_checkpoint gradient_checkpointing per_device_eval_batch_size use_amp use_cache",
    "checkpoints, which count by their weights instead": "resume resume_adapter_file resume_from_checkpoint",
}


def list_changes(default):
    """Return pairs of values. A text is also tried as a file, a folder, and a path at which nothing exists."""
    if default in ("true", "false"):
        return [("true", "false")]
    if is_number(default):
        return [
            (default, str(2 * abs(int(default)) + 1) if default.lstrip("-").isdecimal() else str(float(default) + 0.25))
        ]
    return [(default or "first", "second"), ("a/x.bin", "b/x.bin"), ("a", "b"), ("/nowhere/a", "/nowhere/b")]


@pytest.mark.long
def test_only_options_of_the_machine_get_a_finished_model(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for folder in "ab":
        Path(folder).mkdir()
        Path(folder, "x.bin").write_text(folder)

    ignored = set()
    for name, default in {option for options in SCRIPTS.values() for option in options}:
        flag = name if name.startswith("-") else ""
        for first, second in list_changes(default):
            stored = make(f"{flag} {first}")
            assert judge(stored, stored) == EQUAL
            if judge(make(f"{flag} {second}"), stored) == EQUAL:
                ignored.add(name.lstrip("-").replace("-", "_"))
    assert len(SCRIPTS) == 30
    assert sorted(ignored) == sorted(" ".join(OF_THE_MACHINE.values()).split())
