"""A mailbox whose objects are signed, and encrypted if asked for, with a secret that the nodes of a run share.

``protection.json`` holds the run's salt, from which the keys are derived together with the secret. So objects of
another run are not valid here, even if it has the same secret. :mod:`gradientmail_core.mailbox.invitations_and_keys`
says who has which keys, and :mod:`gradientmail_core.mailbox.signing_and_encryption` describes the formats.

An object that was altered doesn't exist for nodes, and they report it. Objects that are never deleted have a copy, from
which they are restored. Payloads are not signed here unless they are encrypted: signed records name their digests.

In this file, ``key`` is an object's key as callers know it, and ``name`` is that key with its tags, as it is stored.
``keys`` are cryptographic keys. A *member* is a partner who takes part with an invitation instead of the secret.

Special cases (Security):

* Invitations need ``DiLoCo``, reliable conditional writes and no ``syncer=NAME``. They end when layers are unfrozen.
* With a secret, altered objects are restored from copies, which a run with ``syncer=NAME`` lacks. If the initial model
  is altered, ``export`` fails until the run has stored a full copy.
"""

import asyncio
import hmac
import json
import re
import secrets
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeAlias, TypeGuard

from gradientmail_core.errors import ConfigurationError, MailboxUnavailable, PayloadTooLarge, RunMismatch
from gradientmail_core.events import ObjectIgnored
from gradientmail_core.mailbox.base import (
    Body,
    CreateOutcome,
    Entry,
    Mailbox,
    MailboxWrapper,
    SupportsNotices,
    check_size,
)
from gradientmail_core.mailbox.conditional_write_probe import PROBE_PREFIX
from gradientmail_core.mailbox.invitations_and_keys import (
    SIGNATURE_BYTES,
    Invitation,
    Keyring,
    derive_keyring,
    member_of,
    open_invitation,
    parse_invitation,
)
from gradientmail_core.mailbox.secret import MIN_SECRET_LENGTH
from gradientmail_core.mailbox.signing_and_encryption import (
    NAME_TAG_DIGITS,
    SALT_BYTES,
    SealingKeys,
    count_content_bytes,
    max_sealed_bytes,
    seal,
    sign_text,
    tag_name,
    unseal,
)
from gradientmail_core.utils.clock import Clock

PROTECTION: Final = "protection.json"
COPIES: Final = "copies/"
STAGES: Final = "stage-"
"""The start of the folder names of runs that continue this one. They have keys of their own."""

INLINE_BYTES = 2**16  # larger objects are sealed and unsealed on the compute thread
MAX_PROTECTION_BYTES = 1024
MAX_CREATED_BYTES = 2**20
MAX_PERMANENT_BYTES = 2**26
MAX_REPORTS = 1000
MAX_CHECKED_COPIES = 1000
CHECK_COPY_SECONDS = 5.0  # between two looks for the copy of the same missing object
REFRESH_SECONDS = 10.0  # between two listings of the members that unknown names cause
SEARCH_SECONDS = 30.0  # between two searches of an invited machine for an object without a copy
_MAX_MEMBER_NUMBER_DIGITS = 9

_STORED_NAME: Final = re.compile(rf"(.+)\.([0-9a-f]{{{NAME_TAG_DIGITS}}})([0-9a-f]{{{NAME_TAG_DIGITS}}})?\Z")
"""Its groups are the object's key, the tag made with the shared keys, and the writer's tag if there is one."""
_HEX: Final = re.compile(r"[0-9a-f]{64}\Z")
_NO_KEY: Final = re.compile(r"(?!)()")  # matches nothing


@dataclass(frozen=True, slots=True)
class Contents:
    """Tells :class:`ProtectedMailbox` who may write which objects and how to protect them, by their keys' prefixes.

    Attributes:
        permanent: Written by machines with the secret, once, and never deleted or changed. They have copies.
        self_verifying: Named by their digests, or signed by their writers. They are not signed again.
        shared: Written by everybody, also by invited machines.
        owned: Matches keys that only one node writes. Its first group is the name of the node.
        members: The folder of invitations and expulsions.
        unprotected_run: An object that only a run without a secret has.
        replaceable: The one permanent object that a put may change, together with its copy.
    """

    permanent: tuple[str, ...] = ()
    self_verifying: tuple[str, ...] = ()
    shared: tuple[str, ...] = ()
    owned: re.Pattern[str] = _NO_KEY
    members: str = "members/"
    unprotected_run: str = ""
    replaceable: str = ""


class ProtectedMailbox(MailboxWrapper):
    """Signs, and optionally encrypts, what it writes. It returns only objects that were signed with the run's keys.

    The first request loads the run's keys, and the first write to an empty mailbox creates them. If the secret is
    wrong, requests raise :class:`RunMismatch`. A node uses this wrapper on the engine thread, inside
    :class:`RetryingMailbox`.

    Args:
        inner: The mailbox that stores the protected objects.
        secret: The run's secret, or an invitation. With an invitation, writes that need the secret raise
            :class:`RunMismatch`.
        clock: Limits how often the store is searched, and runs long computations on the compute thread.
        emit: Receives an :class:`ObjectIgnored` for each object that was altered or not signed.
        encrypt: Whether a new run is encrypted. Nodes that join follow the run, but if this is True and the run isn't
            encrypted, requests raise :class:`RunMismatch`.
        contents: Which objects are protected in which way.
        literal_secret: The secret with the quotes or the byte order mark that it came with, which earlier versions took
            for a part of it.
        outer: The mailbox in which ``inner`` is a folder. If the run there is encrypted, a new run here is too.
    """

    def __init__(
        self,
        inner: Mailbox,
        secret: str,
        clock: Clock,
        emit: Callable[[ObjectIgnored], None] = lambda event: None,
        *,
        encrypt: bool = False,
        contents: Contents | None = None,
        literal_secret: str | None = None,
        outer: Mailbox | None = None,
    ) -> None:
        if len(secret) < MIN_SECRET_LENGTH:
            raise ConfigurationError(
                f"The secret has only {len(secret)} characters.",
                f"Use at least {MIN_SECRET_LENGTH}, for example the output of: openssl rand -hex 32",
            )
        super().__init__(inner)
        self._secret = secret
        self._literal_secret = literal_secret or secret
        self._invitation = parse_invitation(secret)
        self._clock = clock
        self._emit = emit
        self._encrypt = encrypt
        self._outer = outer
        self._contents = contents or Contents()
        self._keys: Keyring | None = None
        self._loading = asyncio.Lock()
        self._reported: set[str] = set()
        self._member_numbers: dict[str, int] = {}
        """How often each member was invited and expelled, together. The number is odd while it is invited."""
        self._members_read_at = -REFRESH_SECONDS
        self._check_copy_at: dict[str, float] = {}
        self._originals_searched_at = clock.now()

    @property
    def has_secret(self) -> bool:
        """Whether this machine has the secret of the run, and not only an invitation."""
        return self._invitation is None

    def is_invited(self, node: str) -> bool:
        """Return True if ``node`` belongs to a partner who is currently invited to the run.

        An earlier request must have loaded the list of members.
        """
        return self._member_numbers.get(member_of(node), 0) % 2 == 1

    def sign(self, node: str, text: str) -> str:
        """Sign ``text`` with the keys of ``node``. Return an empty string if this machine doesn't have them.

        An earlier request must have loaded the keys.
        """
        assert self._keys is not None, "a request comes first"
        keys = self._member_keys(self._keys, member_of(node))
        return "" if keys is None else sign_text(keys, text)

    # -- requests ------------------------------------------------------------------------------------------

    async def get(self, key: str, *, limit: int | None = None) -> bytes | None:
        """Return an object's verified and decrypted content, or None if it was not found.

        An altered object is reported, and counts as missing. A permanent object (one that is never deleted, such as a
        commit) is restored from its copy instead.
        """
        keys = await self._load_keys()
        if keys is None:
            return None
        name = self._sign_name(keys, key)
        body = await self._read(keys, key, name, limit) if name is not None else None
        if _is_found(body):
            return body
        if not self._is_permanent(key):
            return None
        return await self._restore(keys, key, limit, was_altered=isinstance(body, _Altered))

    async def wait_for(self, key: str) -> bool:
        """Return True as soon as something is stored under the object's signed name, or False if this can't tell."""
        name = None if self._keys is None else self._sign_name(self._keys, key)
        return name is not None and isinstance(self._inner, SupportsNotices) and await self._inner.wait_for(name)

    async def put(self, key: str, body: Body) -> None:
        """Sign or encrypt an object, and write it under its signed name. Creates the keys of a new run first."""
        keys = await self._load_keys() or await self._create_keys()
        name = self._sign_name_for_write(keys, key)
        sealed = await self._seal(keys, key, body)
        if key == self._contents.replaceable:  # the copy first, so that a crash never leaves an outdated copy
            await self._inner.put(self._copy_name(keys, key), sealed)
        await self._inner.put(name, sealed)

    async def create(self, key: str, body: Body) -> CreateOutcome:
        """Sign or encrypt an object, and write it unless it exists. Creates the keys of a new run first.

        An existing object that was altered is replaced, unless it is a permanent one (never deleted, such as a commit).
        """
        keys = await self._load_keys() or await self._create_keys()
        name = self._sign_name_for_write(keys, key)
        if self._is_permanent(key):
            return await self._create_permanent(keys, key, name, body)
        sealed = await self._seal(keys, key, body)
        outcome = await self._inner.create(name, sealed)
        if outcome is CreateOutcome.TAKEN:
            existing = await self._read(keys, key, name, max(MAX_CREATED_BYTES, memoryview(body).nbytes))
            if isinstance(existing, _Altered):
                await self._inner.put(name, sealed)
                return CreateOutcome.CREATED
        return outcome

    async def list(self, prefix: str, *, after: str = "") -> AsyncIterator[Entry]:
        """Yield the objects with a validly signed name, with their plain keys and the sizes of their contents.

        Other objects are reported and left out. Invitations and expulsions are noted instead of yielded.
        """
        keys = await self._load_keys()
        if keys is None:
            return
        unknown: list[Entry] = []
        async for entry in self._inner.list(prefix, after=after):
            key = self._verify_name(keys, entry.key)
            if key is None:
                if entry.key != PROTECTION and not entry.key.startswith(COPIES):
                    unknown.append(entry)
            elif key.startswith(self._contents.members):
                await self._note_member_change(keys, key)
            elif key > after:
                yield self._to_content_entry(keys, key, entry)

        # A name that can't be verified may be from a member who was invited since the members were last read.
        may_have_new_member = any(self._has_shared_tag(keys, entry.key) for entry in unknown)
        if may_have_new_member and await self._refresh_members_if_due(keys):
            known = [entry for entry in unknown if self._verify_name(keys, entry.key) is not None]
            unknown = [entry for entry in unknown if entry not in known]
            for entry in known:
                yield self._to_content_entry(keys, self._verify_name(keys, entry.key) or "", entry)

        for entry in unknown:
            self._report_unsigned_name(keys, entry.key)

    async def delete(self, key: str) -> None:
        """Delete an object, if it exists. Does nothing if this machine may not write the object."""
        keys = await self._load_keys()
        name = None if keys is None else self._sign_name(keys, key)
        if name is not None:
            await self._inner.delete(name)

    # -- names ---------------------------------------------------------------------------------------------

    def _is_permanent(self, key: str) -> bool:
        """Return True for an object that is never deleted, such as a commit. It has a signature and a copy."""
        return key.startswith((*self._contents.permanent, self._contents.members))

    def _is_stored_unsealed(self, keys: Keyring, key: str) -> bool:
        """Return True if an object's content is stored as it is: unencrypted, and verified by other means."""
        return not keys.encrypted and key.startswith(self._contents.self_verifying)

    def _writer_keys(self, keys: Keyring, key: str) -> SealingKeys | None:
        """Return the signing keys of the machines that may write the object ``key``; None if this one may not."""
        if key.startswith(self._contents.shared):
            return keys.shared
        owner = self._contents.owned.match(key)
        return keys.run if owner is None else self._member_keys(keys, member_of(owner[1]))

    def _member_keys(self, keys: Keyring, member: str) -> SealingKeys | None:
        """Return the current signing keys of a member, or None if this machine doesn't have them."""
        return keys.member(member, self._member_numbers.get(member, 0))

    def _sign_name(self, keys: Keyring, key: str) -> str | None:
        """Return the name under which ``key`` is stored, or None if this machine may not write that object.

        The name is the key with a tag that every machine can check. Unless every machine may write the object, a second
        tag follows, which only its writers can make.
        """
        writer = self._writer_keys(keys, key)
        if writer is None:
            return None
        writer_tag = "" if writer is keys.shared else tag_name(writer, key)
        return f"{key}.{tag_name(keys.shared, key)}{writer_tag}"

    def _sign_name_for_write(self, keys: Keyring, key: str) -> str:
        """Return the signed name under which to store ``key``.

        Raises :class:`RunMismatch` if this machine's invitation doesn't allow it to write that object.
        """
        name = self._sign_name(keys, key)
        if name is None:
            raise RunMismatch(
                f"The invitation of {keys.invitation and keys.invitation.member} doesn't allow to write {key[:80]}.",
                "A machine with the secret of the run must have started before invited ones do.",
            )
        return name

    def _verify_name(self, keys: Keyring, name: str) -> str | None:
        """Check the tags of a stored name, and return the object's key without them. None if they are wrong."""
        match = _STORED_NAME.match(name)
        if match is None:
            return None
        key = match[1]
        writer_tag = match[3]
        expected_name = self._sign_name(keys, key)
        if expected_name is None:  # an invited machine can't check the tags of other writers
            is_valid = writer_tag is not None and self._has_shared_tag(keys, name)
        else:
            is_valid = hmac.compare_digest(expected_name, name)
        return key if is_valid else None

    def _has_shared_tag(self, keys: Keyring, name: str) -> bool:
        """Return True if the first tag of a stored name is valid, so its writer had an invitation or the secret."""
        match = _STORED_NAME.match(name)
        return match is not None and hmac.compare_digest(tag_name(keys.shared, match[1]), match[2])

    def _report_unsigned_name(self, keys: Keyring, name: str) -> None:
        """Report a listed object whose name isn't validly signed, or report its writer if that was expelled.

        Objects in the folders of later stages aren't reported, because those runs have other keys. Neither are the
        objects with which a launcher briefly tests the store, without the run's keys.
        """
        owner = self._contents.owned.match(name)
        member = member_of(owner[1]) if owner is not None else ""
        was_expelled = member in self._member_numbers and self._member_numbers[member] % 2 == 0
        if was_expelled:
            self._report(member, "it was expelled from this run", "Withdraw its access to the mailbox")
        elif not name.startswith((STAGES, PROBE_PREFIX)):
            remedy = "Set the secret on all your machines, and let nobody else write to the mailbox"
            if self._has_shared_tag(keys, name):  # just invited, or it wrote this before an earlier expulsion
                remedy = ""
            self._report(name, "its name is not signed with the secret of this run", remedy)

    def _to_content_entry(self, keys: Keyring, key: str, entry: Entry) -> Entry:
        """Convert an entry of the store's listing to the caller's view: the plain key, and the content's size."""
        if self._is_stored_unsealed(keys, key):
            return Entry(key, entry.size, entry.modified)
        size = count_content_bytes(keys.shared, entry.size) - (SIGNATURE_BYTES if self._is_permanent(key) else 0)
        return Entry(key, max(size, 0), entry.modified)

    # -- contents ------------------------------------------------------------------------------------------

    def _content_keys(self, keys: Keyring, key: str) -> SealingKeys:
        """Return the keys that sign or encrypt the content of the object ``key``.

        These are its writer's keys, or the shared ones for a permanent object, which every machine must be able to
        read.
        """
        writer = None if self._is_permanent(key) else self._writer_keys(keys, key)
        return writer or keys.shared

    async def _seal(self, keys: Keyring, key: str, body: Body) -> Body:
        """Return an object's content as it is stored: signed or encrypted, or unchanged if it needs neither.

        A permanent object also gets a signature that only machines with the secret can make.
        """
        if self._is_stored_unsealed(keys, key):
            return body
        if self._is_permanent(key):
            body = keys.sign(key, body) + body
        sealing = self._content_keys(keys, key)
        if memoryview(body).nbytes <= INLINE_BYTES:
            return seal(sealing, key, body)
        return await self._clock.compute(lambda: seal(sealing, key, body))

    async def _read(self, keys: Keyring, key: str, name: str, limit: int | None) -> "Content":
        """Download the object stored as ``name``, verify that it was written for ``key``, and decrypt it.

        Returns:
            The content, None if the object is missing, or :class:`_Altered` if it fails the check, which is also
            reported.
        """
        if self._is_stored_unsealed(keys, key):
            return await self._inner.get(name, limit=limit)
        sealed_limit = None if limit is None else max_sealed_bytes(limit + SIGNATURE_BYTES)
        try:
            sealed = await self._inner.get(name, limit=sealed_limit)
        except PayloadTooLarge:
            # Nodes don't write such objects. It must not count as an invalid record, which others would replace.
            sealed = b""
        if sealed is None:
            return None
        if len(sealed) <= INLINE_BYTES:
            body = self._unseal(keys, key, sealed)
        else:
            body = await self._clock.compute(lambda: self._unseal(keys, key, sealed))
        if body is None:
            self._report(key, "it was altered, or copied from another place", "Let nobody else write to the mailbox")
            return _Altered()
        check_size(key, len(body), limit)
        return body

    def _unseal(self, keys: Keyring, key: str, sealed: bytes) -> bytes | None:
        """Verify and decrypt a stored object, with the signature of a permanent one. Return None if it's invalid."""
        body = unseal(self._content_keys(keys, key), key, sealed)
        if body is None or not self._is_permanent(key):
            return body
        signature = body[:SIGNATURE_BYTES]
        content = body[SIGNATURE_BYTES:]
        return content if len(signature) == SIGNATURE_BYTES and keys.is_signed(key, content, signature) else None

    def _report(self, key: str, reason: str, remedy: str) -> None:
        """Emit :class:`ObjectIgnored`, once for each key, and for at most :data:`MAX_REPORTS` keys."""
        if key not in self._reported and len(self._reported) < MAX_REPORTS:
            self._reported.add(key)
            self._emit(ObjectIgnored(key[:200], reason, remedy))

    # -- permanent objects ---------------------------------------------------------------------------------

    def _copy_name(self, keys: Keyring, key: str) -> str:
        """Return the stored name of a permanent object's backup copy. Every machine can compute it."""
        return f"{COPIES}{key}.{tag_name(keys.shared, key)}"

    async def _create_permanent(self, keys: Keyring, key: str, name: str, body: Body) -> CreateOutcome:
        """Create an object that is never deleted, such as a commit, and then its backup copy.

        If a valid copy exists already, the result is ``TAKEN``, and the object is restored in case somebody deleted it.
        If the object exists without a valid copy, the copy is written.
        """
        copy_name = self._copy_name(keys, key)
        copy = await self._read(keys, key, copy_name, MAX_PERMANENT_BYTES)
        if _is_found(copy):
            await self._inner.create(name, await self._seal(keys, key, copy))
            return CreateOutcome.TAKEN

        sealed = await self._seal(keys, key, body)
        outcome = await self._inner.create(name, sealed)
        if outcome is CreateOutcome.CREATED:
            await self._inner.put(copy_name, sealed)
            return outcome

        existing = await self._read(keys, key, name, MAX_PERMANENT_BYTES)
        if isinstance(existing, bytes):
            # Its creator crashed before it wrote the copy, or is this node, which missed the answer.
            await self._inner.put(copy_name, await self._seal(keys, key, existing))
        return outcome

    async def _restore(self, keys: Keyring, key: str, limit: int | None, *, was_altered: bool) -> bytes | None:
        """Read a permanent object from its backup copy, and write the original again if this machine may.

        Invited machines read all permanent objects this way, because they can't compute the originals' names.

        Args:
            keys: This machine's keys.
            key: The object's key.
            limit: The largest content to accept, in bytes.
            was_altered: Whether the original failed its check. If it is only missing, a machine with the secret looks
                for the copy at most every :data:`CHECK_COPY_SECONDS`.

        Returns:
            The content, or None if it was not found.

        Raises:
            MailboxUnavailable: If the original or the copy was altered, and no valid copy exists.
        """
        name = self._sign_name(keys, key)
        if name is not None and not was_altered:  # not written yet, as a rule; it may have been deleted
            now = self._clock.now()
            if now < self._check_copy_at.get(key, now):
                return None
            if len(self._check_copy_at) >= MAX_CHECKED_COPIES:
                self._check_copy_at.clear()
            self._check_copy_at[key] = now + CHECK_COPY_SECONDS

        body = await self._read(keys, key, self._copy_name(keys, key), limit)
        if _is_found(body):
            if name is not None:
                await self._inner.put(name, await self._seal(keys, key, body))
            return body
        if was_altered or isinstance(body, _Altered):
            # If it counted as missing, another node could create it again with other content.
            raise MailboxUnavailable(f"{key} was altered, and so was its copy.")
        return None if name is not None else await self._find_original(keys, key, limit)

    async def _find_original(self, keys: Keyring, key: str, limit: int | None) -> bytes | None:
        """Search for a permanent object whose writer crashed before it wrote the copy, and return its content.

        An invited machine knows only the start of the object's name, so it needs a listing. Returns None if there is no
        such object, or if the last search was less than :data:`SEARCH_SECONDS` ago.
        """
        if self._clock.now() - self._originals_searched_at < SEARCH_SECONDS:
            return None
        self._originals_searched_at = self._clock.now()
        async for entry in self._inner.list(f"{key}.{tag_name(keys.shared, key)}"):
            body = await self._read(keys, key, entry.key, limit)
            if _is_found(body):
                return body
        return None

    # -- members -------------------------------------------------------------------------------------------

    async def read_members(self) -> Mapping[str, int]:
        """Read the run's members from the store, and return how often each was invited and expelled, together.

        An odd number means that the member is currently invited.
        """
        keys = await self._load_keys()
        if keys is not None:
            await self._read_members(keys)
        return self._member_numbers

    async def toggle_membership(self, member: str) -> Invitation:
        """Invite a partner to the run, or expel it if it is invited, by writing a record. Needs the secret.

        Returns the invitation for the member's new state, which is of use only after inviting.
        """
        number = (await self.read_members()).get(member, 0) + 1
        await self.create(f"{self._contents.members}{member}/{number:06d}", b"{}")
        self._member_numbers[member] = number
        return await self.read_invitation(member)

    async def read_invitation(self, member: str) -> Invitation:
        """Read the members from the store, and derive the current invitation of ``member``. Needs the secret."""
        number = (await self.read_members()).get(member, 0)
        assert self._keys is not None, "there are members"
        return self._keys.invite(member, number)

    async def _read_members(self, keys: Keyring) -> None:
        """List the records of invitations and expulsions, and update the known members from the valid ones."""
        self._members_read_at = self._clock.now()
        async for entry in self._inner.list(self._contents.members):
            key = self._verify_name(keys, entry.key)
            if key is not None:
                await self._note_member_change(keys, key)

    async def _refresh_members_if_due(self, keys: Keyring) -> bool:
        """Read the members again, unless that was just done. Return True if any was invited or expelled since."""
        if self._clock.now() - self._members_read_at < REFRESH_SECONDS:
            return False
        before = dict(self._member_numbers)
        await self._read_members(keys)
        return self._member_numbers != before

    async def _note_member_change(self, keys: Keyring, key: str) -> None:
        """Remember the invitation or expulsion whose record has this ``key``, if it is the member's newest.

        Raises :class:`RunMismatch` if this machine was expelled.
        """
        member, _, digits = key.removeprefix(self._contents.members).partition("/")
        number = int(digits) if digits.isdecimal() and len(digits) <= _MAX_MEMBER_NUMBER_DIGITS else 0
        if number <= self._member_numbers.get(member, 0):
            return
        invitation = keys.invitation
        expels_this_machine = invitation is not None and invitation.member == member and number > invitation.number
        if expels_this_machine:
            if await self._restore(keys, key, MAX_CREATED_BYTES, was_altered=False) is None:
                return  # forged by another member
            raise RunMismatch(
                f"{member} was expelled from the run at {self.url}.", "Ask its owner for a new invitation."
            )
        self._member_numbers[member] = number

    # -- keys ----------------------------------------------------------------------------------------------

    async def is_encrypted(self) -> bool:
        """Return whether the run is encrypted, or will be once it is created."""
        keys = await self._load_keys()
        return keys.encrypted if keys is not None else self._encrypt or await self._is_outer_encrypted()

    async def _load_keys(self) -> Keyring | None:
        """Return the run's keys, or None if there is no run yet. Reads them and the members once, and keeps them."""
        if self._keys is not None:
            return self._keys
        async with self._loading:
            if self._keys is None:
                keys = await self._read_protection()
                if keys is not None:
                    await self._read_members(keys)
                self._keys = keys
            return self._keys

    async def _read_protection(self) -> Keyring | None:
        """Read ``protection.json``, and derive the run's keys from it. Return None if there is no run yet.

        If the file was altered or deleted, it is restored from its copy.

        Raises:
            RunMismatch: If the secret or ``encrypt`` doesn't fit the run, or the run was created without a secret.
        """
        mismatch: RunMismatch | None = None
        for name in (PROTECTION, COPIES + PROTECTION):
            body: bytes | None = b""  # an oversized file counts as altered, not as missing
            with suppress(PayloadTooLarge):
                body = await self._inner.get(name, limit=MAX_PROTECTION_BYTES)
            if body is None:
                continue
            try:
                keys = await self._clock.compute(partial(self._parse_protection, body))
            except RunMismatch as error:
                mismatch = mismatch or error
                continue
            if name != PROTECTION:
                await self._inner.put(PROTECTION, body)
            return keys

        if mismatch is not None:
            raise mismatch
        if self._contents.unprotected_run and await self._inner.get(self._contents.unprotected_run):
            raise RunMismatch(
                f"The run at {self.url} was created without a secret.",
                "Leave the secret out, or use another mailbox for a new run.",
            )
        return None

    async def _create_keys(self) -> Keyring:
        """Write ``protection.json`` with a random salt for a new run, and return the run's keys.

        If another node writes the file first, its keys are returned. Raises :class:`RunMismatch` on an invited machine.
        """
        if self._invitation is not None:
            raise RunMismatch(
                f"There is no run at {self.url} yet.", "Wait until the machine that invited you has started it."
            )
        await self._check_unused()

        salt = secrets.token_bytes(SALT_BYTES)
        encrypt = self._encrypt or await self._is_outer_encrypted()
        keys = await self._clock.compute(lambda: derive_keyring(self._secret, salt, encrypted=encrypt))
        fields = {"format": 2, "salt": salt.hex(), "encrypted": encrypt, "public_key": keys.public_key.hex()}
        body = json.dumps({**fields, "signature": _sign_protection(keys)}).encode()
        if await self._inner.create(PROTECTION, body) is CreateOutcome.CREATED:
            await self._inner.put(COPIES + PROTECTION, body)

        loaded = await self._load_keys()
        if loaded is None:
            raise MailboxUnavailable(f"{PROTECTION} was written, but can't be read yet.")
        return loaded

    async def _is_outer_encrypted(self) -> bool:
        """Return True if this mailbox is a folder of another one, whose run has the same secret and is encrypted."""
        if self._outer is None:
            return False
        outer = ProtectedMailbox(self._outer, self._secret, self._clock, literal_secret=self._literal_secret)
        try:
            keys = await outer._load_keys()
        except RunMismatch:  # it has another secret, so it is no earlier stage
            return False
        return keys is not None and keys.encrypted

    async def _check_unused(self) -> None:
        """Raise :class:`RunMismatch` if the mailbox has objects with signed names, but no ``protection.json``."""
        names = {entry.key async for entry in self._inner.list("")}
        if PROTECTION not in names and any(map(_STORED_NAME.match, names)):
            raise RunMismatch(
                f"{PROTECTION} is missing from the run at {self.url}.",
                "Restore it from a backup, or use another mailbox for a new run.",
            )

    def _parse_protection(self, body: bytes) -> Keyring:
        """Return the run's keys, derived from the content of ``protection.json`` and the secret or invitation.

        Raises :class:`RunMismatch` if the file is invalid, or if the secret or ``encrypt`` doesn't fit the run.
        """
        fields: Mapping[str, str] = {}
        try:
            fields = json.loads(body)
            hex_values = (fields["salt"], fields["public_key"], fields["signature"])
            is_valid = all(map(_HEX.match, hex_values)) and isinstance(fields["encrypted"], bool)
        except (ValueError, LookupError, TypeError, RecursionError):
            is_valid = False
        keys = self._derive_keys(fields) if is_valid else None
        if keys is None:
            credential = "invitation" if self._invitation is not None else "secret"
            raise RunMismatch(
                f"The {credential} is not that of the run at {self.url}, or {PROTECTION} was altered.",
                "Use the same secret on every node." if self._invitation is None else "Ask for an invitation to it.",
            )
        if self._encrypt and not keys.encrypted:
            raise RunMismatch(
                f"The run at {self.url} is not encrypted.", "Leave encrypt out, or use another mailbox for a new run."
            )
        return keys

    def _derive_keys(self, fields: Mapping[str, str]) -> Keyring | None:
        """Derive the keys for the ``fields`` of ``protection.json``. None if the secret or invitation is wrong.

        Tries the cleaned secret first, and then the literal one, which earlier versions used.
        """
        if self._invitation is not None:
            keys = open_invitation(self._invitation)
            return keys if fields["public_key"] == keys.public_key.hex() else None
        for secret in dict.fromkeys((self._secret, self._literal_secret)):
            keys = derive_keyring(secret, bytes.fromhex(fields["salt"]), encrypted=bool(fields["encrypted"]))
            if hmac.compare_digest(_sign_protection(keys), fields["signature"]):
                return keys
        return None


def _sign_protection(keys: Keyring) -> str:
    """Return the signature in ``protection.json``. It proves the secret, and whether the run is encrypted."""
    assert keys.run is not None, "only machines with the secret protect a run"
    return sign_text(keys.run, f"protection, encrypted: {keys.encrypted}")


@dataclass(frozen=True, slots=True)
class _Altered:
    """The result of reading a stored object that fails its check: it isn't what a node of the run wrote."""


Content: TypeAlias = bytes | _Altered | None


def _is_found(content: Content) -> TypeGuard[bytes]:
    """Return True if a read has given valid content: the object was neither missing nor altered."""
    return not (content is None or isinstance(content, _Altered))
