"""Whether a comparison fits on this computer."""

import os
from typing import Final

from gradientmail_core.cli.compare.record import Record

MOST_MEMORY: Final = 0.4
"""The share that the stock run may use if two machines are to fit, with their copies for merging."""


def find_reason_for_turns(stock: Record) -> str:
    """Return why two nodes can't run at the same time, or nothing if they can."""
    ends = {one.rank: one for one in stock.events if one.kind == "end"}.values()
    if stock.find("server"):
        return "Two nodes would load their weights into the same vLLM server."
    if any(one.gpu_share > MOST_MEMORY for one in ends):
        return "Two nodes don't fit into the GPU's memory."
    if sum(one.host_bytes for one in ends) > MOST_MEMORY * os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"):
        return "Two nodes don't fit into memory."
    return ""
