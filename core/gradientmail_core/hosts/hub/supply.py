"""Answers the hosts' questions about this computer's Hugging Face cache.

Special cases (Hosts):

* With ``--no-local``, download gated models to your computer first. A host gets those that your code, its
  configurations or the command name. A streamed dataset always needs the hub.
"""

import os
import re
import shlex
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, Final

from gradientmail_core.errors import MailboxDenied
from gradientmail_core.hosts.hub import cache
from gradientmail_core.hosts.hub.loads import Loads
from gradientmail_core.hosts.terminal.lines import Lines
from gradientmail_core.launcher.startup.gradientmail_hub import LOADS
from gradientmail_core.launcher.startup.gradientmail_hub.calls import COMMIT
from gradientmail_core.ssh.link import Message, refuse
from gradientmail_core.utils.number_formatting import format_bytes

LARGEST_PIECE: Final = 1 << 25
MOST_MEDIA_FILES: Final = 80_000
"""Their list must fit into one message."""
LATE_SECONDS: Final = 20.0
"""A host may reach a load in the middle of a training first. The script here gets this time to reach it, too."""
_NAME: Final = re.compile(rb"[\w.-]+(?:/[\w.-]+)?")
_REPOSITORY: Final = re.compile(r"[a-z]+s--\w[\w.-]{0,200}", re.ASCII)
_DATASET: Final = re.compile(r"\w[\w.-]{0,200}", re.ASCII)

Reply = dict[str, Any]
_WAIT: Final[Reply] = {"must_wait": True}


@dataclass(frozen=True, slots=True)
class Source:
    """A folder whose files a host may read.

    Attributes:
        title: The repository's name, for the terminal.
        folder: A snapshot, or a prepared dataset.
        files: The files that the host was told of, by name.
    """

    title: str
    folder: Path
    files: dict[str, cache.CachedFile] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Borrower:
    """A host that may ask.

    Attributes:
        lines: Prints its messages.
        asked_at: When it has first asked for each repository or dataset.
        sources: What it may read, by the names that it knows them by.
        told: The messages that were printed.
    """

    lines: Lines
    asked_at: dict[str, float] = field(default_factory=dict)
    sources: dict[str, Source] = field(default_factory=dict)
    told: set[str] = field(default_factory=set)

    def say_once(self, text: str) -> None:
        """Print a message, unless it was printed before."""
        if text not in self.told:
            self.told.add(text)
            self.lines.say(text)


@dataclass(frozen=True, slots=True)
class Question:
    """A host's question about a call of its script.

    Attributes:
        host: Who asks.
        repository: The name of the repository's folder, such as ``models--lab--model``.
        revision: The branch, tag or commit.
        subject: What the call is about. The same call on this computer has the same.
        fields: All fields of the question.
    """

    host: Borrower
    repository: str
    revision: str
    subject: str
    fields: Mapping[str, Any]

    @property
    def title(self) -> str:
        """The repository's name on the hub."""
        return self.repository.partition("--")[2].replace("--", "/")


class HubSupply:
    """Lends hosts the repositories that the script loads on this computer, or whose folders ``--include`` names.

    With ``--no-local``, no script runs here. A host then gets the repositories whose names stand in the project's
    texts. No host can list the cache, or have this computer ask the hub.

    A question whose answer may still change gets ``must_wait``, and the host asks again. Any thread may call this.

    Args:
        variables: The command's environment on this computer.
        trains_here: Whether the script runs on this computer too.
        has_ended: Returns whether it has ended here.
        is_included: Returns whether the user has chosen to send a path.
        texts: The project's code and configurations, and the command.
    """

    def __init__(
        self,
        variables: Mapping[str, str],
        *,
        trains_here: bool,
        has_ended: Callable[[], bool],
        is_included: Callable[[Path], bool],
        texts: Iterable[bytes],
    ) -> None:
        self._hub_cache = cache.find_hub_cache(variables)
        self._datasets_cache = cache.find_datasets_cache(variables)
        self._loads = Loads(variables.get(LOADS) if trains_here else None)
        self._trains_here = trains_here
        self._has_ended = has_ended
        self._is_included = is_included
        self._texts = texts
        self._commits: dict[tuple[str, str], str] = {}
        self._hosts: list[Borrower] = []
        self._lock = threading.Lock()
        self._answers: dict[str, Callable[[Question], Reply]] = {
            "commit": self._find_commit,
            "largest": self._name_largest_file,
            "files": self._list_files,
            "dataset": self._find_dataset,
            "prepared_files": self._list_prepared_files,
            "tell_old": self._tell_old,
            "tell_failed": self._tell_failed,
            "tell_missing": self._tell_missing,
        }

    def admit(self, lines: Lines) -> int:
        """Register the host whose messages ``lines`` prints, and return the number that its questions must carry."""
        with self._lock:
            self._hosts.append(Borrower(lines))
            return len(self._hosts) - 1

    def answer(self, call: Message) -> Message:
        """Reply to a host's question. A malformed one is refused."""
        head = call.head
        if type(head.get("host")) is not int or not 0 <= head["host"] < len(self._hosts):
            return refuse(call)
        host = self._hosts[head["host"]]
        if head.get("ask") == "read":
            return Message({}, _read_piece(host, head))

        answer = self._answers.get(str(head.get("ask")))
        question = Question(
            host, str(head.get("repository")), str(head.get("revision")), str(head.get("subject")), head
        )
        if answer is None or not _REPOSITORY.fullmatch(question.repository):
            return refuse(call)
        with self._lock:
            self._loads.update()
            reply = answer(question)
        if reply is _WAIT:
            host.lines.show_progress(f"waits until this computer has loaded {question.title}.")
        return Message(reply)

    # -- what a host may have ------------------------------------------------------------------------------

    def _find_repository(self, question: Question) -> Path | None:
        """Return the folder of the repository, if the host may have it."""
        if use := self._loads.uses.get(question.repository):
            return use.folder
        return self._allow(self._hub_cache / question.repository)

    def _allow(self, folder: Path) -> Path | None:
        """Return a folder that the script hasn't used on this computer, if the host may have it all the same."""
        title = re.sub(r"^[a-z]+s--", "", folder.name)
        is_named = not self._trains_here and _simplify(title.encode()) in self._names
        return folder if is_named or self._is_included(folder) else None

    @cached_property
    def _names(self) -> set[bytes]:
        """All that looks like a repository's name in the project's texts, simplified."""
        return {_simplify(name) for text in self._texts for name in set(_NAME.findall(text))}

    def _may_come_late(self, host: Borrower, name: str) -> bool:
        """Return whether the script here may still ask for a repository or dataset that the host has asked for."""
        if not self._trains_here or self._has_ended():
            return False
        asked_at = host.asked_at.setdefault(name, time.monotonic())
        return not self._loads.is_training or time.monotonic() - asked_at < LATE_SECONDS

    def _is_settled(self, question: Question) -> bool:
        """Return whether the cache has all that it will get for the host's call."""
        return self._has_ended() or self._loads.is_settled(question.repository, question.subject, time.time())

    # -- repositories --------------------------------------------------------------------------------------

    def _find_commit(self, question: Question) -> Reply:
        """Reply with the ``commit`` that this computer uses, and whether it ``may_be_old`` without anyone's notice."""
        folder = self._find_repository(question)
        is_download = question.fields.get("is_download") is True
        use = self._loads.uses.get(question.repository)
        key = (question.repository, question.revision)
        commit = self._commits.get(key)
        if commit is None and use is not None:
            commit = question.revision if COMMIT.fullmatch(question.revision) else use.commits.get(question.revision)
        if commit is None:
            is_late = folder is None and is_download and self._may_come_late(question.host, question.repository)
            if is_late or not self._is_settled(question):
                return _WAIT
            commit = cache.read_commit(folder, question.revision) if folder else None
        if commit is not None and is_download:
            self._commits[key] = commit  # for late hosts, even if another project updates the cache
        return {"commit": commit, "may_be_old": not self._trains_here} if commit else {}

    def _find_snapshot(self, question: Question) -> Path | None:
        """Return the folder of the commit that a question has as its revision, if the host may have it."""
        folder = self._find_repository(question)
        return folder / "snapshots" / question.revision if folder and COMMIT.fullmatch(question.revision) else None

    def _name_largest_file(self, question: Question) -> Reply:
        """Reply with the ``name`` of a file with which the host can try the hub."""
        snapshot = self._find_snapshot(question)
        files = cache.list_snapshot(snapshot) if snapshot else {}
        return {"name": max(files, key=lambda name: files[name].size)} if files else {}

    def _list_files(self, question: Question) -> Reply:
        """Reply with the ``files`` of a commit, or only with the one that the question has as its ``name``."""
        snapshot = self._find_snapshot(question)
        if snapshot is None:
            return {}
        is_settled = self._is_settled(question)  # before the look into the cache, which may get the file meanwhile
        name = question.fields.get("name")
        if isinstance(name, str):
            file = cache.describe_file(snapshot, name)
            files = {name: file} if file else {}
            is_settled = is_settled or bool(file) or cache.is_known_absent(snapshot.parents[1], snapshot.name, name)
        else:
            files = cache.list_snapshot(snapshot) if is_settled else {}
        return _offer(question, f"{question.repository}/{snapshot.name}", snapshot, files) if is_settled else _WAIT

    # -- prepared datasets ---------------------------------------------------------------------------------

    def _find_prepared(self, question: Question) -> Path | None:
        """Return the folder of the prepared dataset that the host's call means, if it may have it. It may not exist."""
        name = str(question.fields.get("dataset"))
        noted = self._loads.prepared_by_subject.get(question.subject)
        if noted is not None and noted.parts[-4] == name:
            return noted
        if not _DATASET.fullmatch(name) or not (self._loads.is_training or self._has_ended()):
            return None
        dataset = self._loads.datasets.get(name) or self._allow(self._datasets_cache / name)
        commit = None
        if question.revision != "main":
            commit = cache.read_commit(self._hub_cache / question.repository, question.revision) or question.revision
        config = question.fields.get("config")
        return cache.choose_prepared(dataset, config, commit, self._loads.prepared) if dataset else None

    def _find_dataset(self, question: Question) -> Reply:
        """Reply with the ``place`` of a prepared dataset below the cache. Its last part is usually the commit."""
        if prepared := self._find_prepared(question):
            return {"place": "/".join(prepared.parts[-4:]), "may_be_old": not self._trains_here}
        return _WAIT if self._may_come_late(question.host, question.subject) else {}

    def _list_prepared_files(self, question: Question) -> Reply:
        """Reply with the ``files`` of a dataset once this computer has prepared it, and the ``media`` that it names."""
        prepared = self._find_prepared(question)
        if prepared is None:
            return {}
        is_being_prepared = os.path.exists(f"{prepared}.incomplete") and not self._has_ended()
        may_come = is_being_prepared or self._may_come_late(question.host, question.subject)
        files = cache.list_prepared_files(prepared)
        if not files:
            return _WAIT if may_come else {}
        repository = self._find_repository(question) or self._hub_cache / question.repository
        folders = cache.list_media_folders(prepared, repository)
        media = {folder: cache.list_snapshot(folder) for folder in folders}
        if sum(map(len, media.values())) > MOST_MEDIA_FILES:
            question.host.say_once(
                f"{question.title} has too many files to lend. If it needs a key, add --env HF_TOKEN."
            )
            return {"is_refused": True}
        offered = {str(folder): _offer(question, str(folder), folder, media[folder])["files"] for folder in folders}
        return {**_offer(question, "/".join(prepared.parts[-4:]), prepared, files), "media": offered}

    # -- messages ------------------------------------------------------------------------------------------

    def _tell_old(self, question: Question) -> Reply:
        """Tell the user that the hub has a newer commit than the cache."""
        question.host.say_once(
            f"gets the cached {question.title}, but the hub has a newer one. For that, {_advise_download(question)}"
        )
        return {}

    def _tell_failed(self, question: Question) -> Reply:
        """Tell the user why a host takes the slower way through this computer."""
        error = " ".join(str(question.fields.get("error")).split())  # some of the hub's begin with empty lines
        error = re.sub(r"\?\S+", "", error)  # a URL's query is a key
        question.host.say_once(
            f"asks this computer for {question.title}, because its own download has failed: {error:.200}"
        )
        return {}

    def _tell_missing(self, question: Question) -> Reply:
        """Tell the user that the host has a repository neither from the hub nor from here, and what to do."""
        name = str(question.fields.get("dataset", question.repository))
        folder = (self._datasets_cache if _is_prepared(question) else self._hub_cache) / name
        is_lent = self._allow(folder) or name in (*self._loads.uses, *self._loads.datasets)
        if _DATASET.fullmatch(name) and folder.is_dir() and not is_lent:
            obstacle = "the script hasn't loaded it here" if self._trains_here else "your project doesn't name it"
            reason = f"{obstacle}. To send it, add --include {shlex.quote(str(folder))}"
        else:
            reason = f"this computer's cache lacks it. First {_advise_download(question)}"
        question.host.say_once(f"can't download {question.title}, and {reason}")
        return {}


def _simplify(name: bytes) -> bytes:
    """Return what a repository's name has in common with the names of its folders in both caches."""
    return re.sub(rb"[^a-z0-9]", b"", name.lower())


def _is_prepared(question: Question) -> bool:
    """Return whether a question comes from ``load_dataset``, and so isn't about the repository's own files."""
    return "dataset" in question.fields


def _advise_download(question: Question) -> str:
    """Return the advice on how to get what the question asks for into this computer's cache."""
    if _is_prepared(question):
        return "call its load_dataset here, without streaming."
    kind = question.repository.partition("s--")[0]
    words = ["hf", "download", question.title]
    words += [] if kind == "model" else ["--repo-type", kind]
    words += [] if question.revision == "main" else ["--revision", question.revision]
    return f"run here: {shlex.join(words)}"


def _offer(question: Question, name: str, folder: Path, files: dict[str, cache.CachedFile]) -> Reply:
    """Allow the host to read these files of a folder, which it knows by ``name``, and return the reply with them."""
    question.host.sources.setdefault(name, Source(question.title, folder)).files.update(files)
    return {"files": files}


def _read_piece(host: Borrower, head: Mapping[str, Any]) -> bytes:
    """Return a piece of a file that the host was offered, and print the progress.

    Raises:
        MailboxDenied: If it wasn't offered, or has changed since.
    """
    source = host.sources.get(str(head.get("source")))
    name = str(head.get("name"))
    offset = head.get("offset")
    count = head.get("count")
    if source is None or name not in source.files or type(offset) is not int or type(count) is not int:
        raise MailboxDenied("No such file was offered.")
    file = cache.describe_file(source.folder, name)
    if file is None or file.version != head.get("version") or not 0 <= offset < file.size or count <= 0:
        raise MailboxDenied(f"{name} of {source.title} has changed meanwhile.")

    host.say_once(f"gets {source.title} from this computer's cache.")
    host.lines.show_progress(f"sent {format_bytes(offset)} of {format_bytes(file.size)} of {name}.")
    with (source.folder / name).open("rb") as stream:
        stream.seek(offset)
        return stream.read(min(count, LARGEST_PIECE))
