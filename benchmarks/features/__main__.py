"""Times each feature through each interface, beside the stock run or the obvious baseline, and prints a table.

python -m benchmarks.features [PART ...]
"""

import argparse
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Final

from benchmarks.features import commands, hosts, stores, trainings
from benchmarks.features.rows import Row, format_header, format_row

PARTS: Final[Mapping[str, Callable[[], Iterator[Row]]]] = {
    **{name: partial(trainings.measure, name) for name in trainings.WAYS},
    **{name: partial(stores.measure, name) for name in stores.STORES},
    "imports": commands.measure_imports,
    "commands": commands.measure_commands,
    **{name: partial(hosts.measure, name) for name in hosts.CASES},
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"by default all of: {', '.join(PARTS)}")
    names = parser.parse_args().parts or PARTS
    if unknown := [name for name in names if name not in PARTS]:
        parser.error(f"There is no part {unknown[0]}. Choose from {', '.join(PARTS)}.")
    print(format_header())
    for name in names:
        for row in PARTS[name]():
            print(format_row(row), flush=True)


if __name__ == "__main__":
    main()
