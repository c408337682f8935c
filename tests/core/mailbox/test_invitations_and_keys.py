"""Machines with the secret have all keys of a run, and invited ones only those of a member."""

import pytest

from gradientmail_core.mailbox.invitations_and_keys import derive_keyring, is_member_name, member_of, open_invitation

OWNER = derive_keyring("correct horse battery", b"salt", encrypted=True)


def test_keys_depend_on_secret_and_run() -> None:
    assert derive_keyring("correct horse battery", b"salt", encrypted=True) == OWNER
    for secret, salt in (("correct horse batter", b"salt"), ("correct horse battery", b"other")):
        other = derive_keyring(secret, salt, encrypted=True)
        assert other.run != OWNER.run and other.shared != OWNER.shared and other.public_key != OWNER.public_key


def test_member_has_only_its_own_keys() -> None:
    alice = open_invitation(OWNER.invite("alice", 1))
    assert alice.member("alice", 1) == OWNER.member("alice", 1) and alice.shared == OWNER.shared
    assert alice.run is None and alice.member("bob", 1) is None


def test_expelled_member_needs_a_new_invitation() -> None:
    first, second = open_invitation(OWNER.invite("alice", 1)), open_invitation(OWNER.invite("alice", 3))
    assert first.member("alice", 3) != OWNER.member("alice", 3) == second.member("alice", 3)


def test_member_can_check_signatures() -> None:
    alice, signature = open_invitation(OWNER.invite("alice", 1)), OWNER.sign("commits/1", b"record")
    assert alice.is_signed("commits/1", b"record", signature)
    assert not alice.is_signed("commits/2", b"record", signature)
    assert not alice.is_signed("commits/1", b"forged", signature)


@pytest.mark.parametrize("name", ["", "Alice", "alice.2", "-alice", "alice-", "a" * 25, "a/b", "alice\n"])
def test_invalid_member_names(name: str) -> None:
    assert not is_member_name(name)


def test_nodes_of_a_member_start_with_its_name() -> None:
    assert is_member_name("alice") and is_member_name("a") and is_member_name("a" * 24)
    assert member_of("alice.gpu-1") == member_of("alice") == "alice"
