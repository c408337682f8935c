import pytest
from hypothesis import given, settings

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.protocol.node_names import check_node_id
from tests.core.protocol.test_keys import NODES


@given(NODES)
@settings(deadline=None)
def test_valid_node_names_are_accepted(node: str) -> None:
    assert check_node_id(node) == node


@pytest.mark.parametrize("node", ["", "A", "a/b", "-a", "a-", ".a", "a.", "a b", "a\n", "ä", "n" * 65, "..", "٣"])
def test_invalid_node_names_are_rejected(node: str) -> None:
    with pytest.raises(ConfigurationError, match="lowercase letters"):
        check_node_id(node)
