"""On a host, finds the training that the user's computer has chosen. A host never begins one of its own."""

from collections.abc import Collection

from gradientmail_core.protocol.training_records import TrainingRecord
from gradientmail_core.script_hosts.lead import wait_for_lead
from gradientmail_core.session.trainings.command_history import read_visits
from gradientmail_core.session.trainings.training_log import TrainingLog


def wait_for_next_training(history: str) -> None:
    """Wait until the leading machine has chosen a training that this command hasn't ended yet.

    Args:
        history: The key of this command's visits, from :func:`name_history`.
    """
    ended = {visit.record.training for visit in read_visits(history) if visit.has_ended}
    wait_for_lead(lambda lead: any(training not in ended for training in lead.trainings))


def wait_for_chosen(log: TrainingLog, passed: Collection[str]) -> TrainingRecord | None:
    """Wait until the leading machine has chosen the next training and created its run, and return its newest record.

    Args:
        log: The mailbox's trainings. It is read again.
        passed: The ids of the trainings that this machine's command has behind it.

    Returns:
        None if this machine chooses by itself: it leads.
    """
    for _ in log.poll():
        lead = wait_for_lead(lambda lead: any(training not in passed for training in lead.trainings))
        upcoming = [training for training in lead.trainings if training not in passed]
        if not upcoming:
            break

        log.read()  # the wait may have been long
        stored = {record.training: record for record in log.records}
        # The others are in further mailboxes of the script.
        chosen = next(filter(None, map(stored.get, upcoming)), None)
        if chosen is not None and log.find_stages(log.find_beginning(chosen.training)):
            return chosen
        if lead.is_own:
            break
    return None
