"""What this machine's own provider charges for its traffic with the store."""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

from gradientmail_core.mailbox.prices import AZURE, BYTES_PER_GB, GCS, OWN_STORE, S3, Prices
from gradientmail_core.session.stopping.spot_notices import FIRMWARE, read_firmware
from gradientmail_core.units import parse_traffic_price
from gradientmail_core.user_text import read_variable

VARIABLE: Final = "GRADIENTMAIL_TRAFFIC_PRICE"
_CLOUDS: Final = (
    ("sys_vendor", "Amazon EC2", S3),
    ("product_name", "Google Compute Engine", GCS),
    ("chassis_asset_tag", "7783-7084-3265-9085-8269-3286-77", AZURE),
)
"""A file of the firmware, its text in a cloud, and that cloud's store. A byte costs the same to leave either."""
_NOTEBOOKS: Final = ("COLAB_RELEASE_TAG", "KAGGLE_KERNEL_RUN_TYPE")
"""These run in a cloud, but their users don't pay for traffic."""


def add_traffic_price(prices: Prices, environment: Mapping[str, str], firmware: Path = FIRMWARE) -> Prices:
    """Return a store's ``prices`` with those of this machine's provider, as far as they are known."""
    if text := read_variable(VARIABLE, environment):
        return prices.with_provider(*parse_traffic_price(text, VARIABLE))
    if prices != OWN_STORE and not any(name in environment for name in _NOTEBOOKS):
        for file, name, store in _CLOUDS:
            if store != prices and read_firmware(firmware / file) == name:
                return prices.with_provider(store.egress_byte * BYTES_PER_GB, 0.0)
    return prices
