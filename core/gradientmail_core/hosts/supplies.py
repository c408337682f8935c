"""What this computer has for its hosts, and a description of the host that gets it."""

from concurrent.futures import Future
from dataclasses import dataclass

from gradientmail_core.hosts import accelerate_config
from gradientmail_core.hosts.files.project import Project, list_own_texts
from gradientmail_core.hosts.git_state import list_git_files
from gradientmail_core.hosts.hub.supply import HubSupply
from gradientmail_core.hosts.installing.local_packages import PackageSupply
from gradientmail_core.hosts.named_mailboxes import NamedMailboxes
from gradientmail_core.hosts.options.settings import MachineSettings, Settings
from gradientmail_core.hosts.store import Store
from gradientmail_core.ssh.address import Address
from gradientmail_core.ssh.link import Message


class Supplies:
    """The files, packages and settings that hosts get. Hosts with the same included and excluded paths share one.

    The launcher creates it, and the hosts' threads use it.
    """

    def __init__(self, settings: Settings, project: Project, store: Store, mailboxes: NamedMailboxes) -> None:
        self.mailboxes = mailboxes
        self.settings = settings
        self.project = project
        self.store = store
        self.packages = PackageSupply(settings, project)
        self.git_files = list_git_files(project, settings.variables)
        self.accelerate_files = accelerate_config.collect_files(settings.words, settings.variables, project)
        self.hub = HubSupply(
            settings.variables,
            trains_here=settings.trains_here,
            has_ended=lambda: mailboxes.is_complete,
            is_included=project.holds,
            texts=list_own_texts(project.listing, settings),
        )

    def answer(self, call: Message) -> Message | Future[Message]:
        """Reply to a request that a host's script sends up the ssh connection.

        All that a host can ask of this computer is the run's objects, and the script's models and datasets.
        """
        return self.hub.answer(call) if call.head.get("do") == "hub" else self.mailboxes.answer(call)


@dataclass(frozen=True, slots=True)
class Recipient:
    """The host that a shipment sets up.

    Attributes:
        address: Its ssh address.
        settings: Its options.
        node: The name of its node in the run. With ``--each-gpu``, each node adds a suffix.
    """

    address: Address
    settings: MachineSettings
    node: str
