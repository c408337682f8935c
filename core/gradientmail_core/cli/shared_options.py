"""Parameters that several commands have, and the conversion of texts such as ``30min`` in all of them."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Annotated, Final, TypeAlias, TypeVar

from cyclopts import Parameter, Token

from gradientmail_core.cli.number_formatting import format_bandwidth, format_count, format_duration
from gradientmail_core.protocol.heartbeats_and_node_timeouts import Timeouts
from gradientmail_core.units import parse_bandwidth, parse_count, parse_seconds

T = TypeVar("T")

DEFAULT_LEASE: Final = Timeouts().lease


def convert_with(parse: Callable[[str], T]) -> Callable[[object, Sequence[Token]], T]:
    """A converter for :class:`cyclopts.Parameter` that passes the text to ``parse``."""
    return lambda _type, tokens: parse(tokens[0].value)


def quantity(parse: Callable[[str], T], format: Callable[[T], str], metavar: str) -> Parameter:
    """A parameter for numbers with units. Its help shows the default in the same form."""
    return Parameter(
        converter=convert_with(parse),
        metavar=metavar,
        show_default=lambda value: None if value is None else format(value),
    )


Duration: TypeAlias = Annotated[float, quantity(parse_seconds, format_duration, "TIME")]
Bandwidth: TypeAlias = Annotated[float, quantity(parse_bandwidth, format_bandwidth, "RATE")]
Count: TypeAlias = Annotated[int, quantity(parse_count, format_count, "N")]
Positive: TypeAlias = Annotated[int, quantity(parse_count, str, "N")]

Url: TypeAlias = Annotated[str, Parameter(help="The run's mailbox, such as s3://my-bucket/run-1.")]
JsonFile: TypeAlias = Annotated[
    Path | None, Parameter("--json", metavar="FILE", help="Also write the result to this file.")
]
LeaseTimeout: TypeAlias = Annotated[
    Duration,
    Parameter(help="A node without a sign of life for this time counts as gone. Use the value of the run's nodes."),
]
