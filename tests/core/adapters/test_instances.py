"""Objects are found by their class, without disturbing other threads."""

from gradientmail_core.adapters.instances import find_instances


class Base:
    pass


class Child(Base):
    pass


def test_finds_objects_of_subclasses_once():
    objects = [Base(), Child()]
    assert sorted(map(id, find_instances(Base, Child))) == sorted(map(id, objects))


def test_holds_no_tuple_that_is_being_filled():
    # A tuple grows in place, which raises SystemError if something else refers to it.
    base, held = Base(), []

    def items():
        yield base
        held.append(find_instances(Base))
        yield from range(100)

    assert len(tuple(items())) == 101 and held == [[base]]
