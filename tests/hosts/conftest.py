import pytest

from tests.hosts.user import User


@pytest.fixture
def user(lab):
    return User(lab)
