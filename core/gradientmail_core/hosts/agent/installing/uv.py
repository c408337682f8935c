"""Finds or downloads uv, and points it at the package sources of this host's pip, which it would ignore."""

from __future__ import annotations

import configparser
import hashlib
import html
import io
import os
import platform
import re
import sys
import zipfile
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from urllib.parse import urljoin

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.hosts.agent.tools import ToolFailed, Tools, find_program

VERSION = "0.13.15"
"""The version of uv that the tests use. A host without uv downloads it, or the newest if its index lacks this one."""
PYPI = "https://pypi.org/simple"
PIP_FILES = (
    "/etc/xdg/pip/pip.conf",
    "/etc/pip.conf",
    "~/.pip/pip.conf",
    "~/.config/pip/pip.conf",
    "~/Library/Application Support/pip/pip.conf",
)
_SOURCES = {
    "index-url": "UV_INDEX_URL",
    "extra-index-url": "UV_EXTRA_INDEX_URL",
    "find-links": "UV_FIND_LINKS",
    "no-index": "",
}
"""pip's settings for where packages come from, each with uv's variable for it."""
_CONNECTION = {
    "trusted-host": ("UV_INSECURE_HOST",),
    "cert": ("SSL_CERT_FILE",),
    "client-cert": ("SSL_CLIENT_CERT",),
    "proxy": ("HTTP_PROXY", "HTTPS_PROXY"),
}
"""pip's settings for how an index is reached, each with uv's variables for it."""
_BLAMED_PAGE = re.compile(
    r"(?:Failed to fetch:|`--find-links` \w+:|`Content-Type` .* for|unexpected \w+ from) `?([^`\s]+)"
)
"""Finds the address of a page that uv couldn't read in its output."""


def read_pip_sources() -> dict[str, str]:
    """Return the package sources that this machine's pip is configured with, such as ``index-url``.

    uv's own variable for a setting wins. Spaces separate several addresses, and settings that are off are left out.
    """
    sources = _read_pip_settings(_SOURCES)
    for name, variable in _SOURCES.items():
        if os.environ.get(variable):
            sources[name] = os.environ[variable].replace(",", " ") if name == "find-links" else os.environ[variable]
    return sources


def _read_pip_settings(names: Iterable[str]) -> dict[str, str]:
    """Return those of these settings that are on, from pip's files and its ``PIP_*`` variables, which win."""
    parser = configparser.RawConfigParser()
    with suppress(configparser.Error, ValueError):
        parser.read([os.path.expanduser(path) for path in (*PIP_FILES, os.environ.get("PIP_CONFIG_FILE", ""))])
    settings = {}
    for section in filter(parser.has_section, ("global", "install")):
        settings.update({name.replace("_", "-"): value for name, value in parser.items(section)})
    values = {name: os.environ.get("PIP_" + name.upper().replace("-", "_"), settings.get(name, "")) for name in names}
    is_off = ("", "0", "false", "no", "off")
    return {name: " ".join(value.split()) for name, value in values.items() if value.lower() not in is_off}


def find_dead_source(sources: dict[str, str], output: str) -> str | None:
    """Return the address of the index or folder of links that uv couldn't read, by its ``output``; None without one."""
    pages = [hide_password(page).rstrip("/.") for page in _BLAMED_PAGE.findall(output)]
    listed = f"{sources.get('extra-index-url', '')} {sources.get('find-links', '')} {sources.get('index-url', PYPI)}"
    for address in listed.split():
        place = hide_password(address).rstrip("/").replace("file://", "")
        # An index has a page for each package. A single file that it lacks doesn't count.
        if any(re.fullmatch(rf"(file://)?{re.escape(place)}(/[\w-]+)?", page) for page in pages):
            return address
    return None


def drop_source(sources: dict[str, str], dead: str) -> dict[str, str]:
    """Return the package ``sources`` without the address ``dead``. An extra index takes the place of the main one."""
    listed = [sources.get("index-url", PYPI), *sources.get("extra-index-url", "").split()]
    indexes = [] if "no-index" in sources else [address for address in listed if address != dead]
    remaining = {
        "index-url": indexes[0] if indexes and indexes[0] != PYPI else "",  # uv's own settings may replace PyPI
        "extra-index-url": " ".join(indexes[1:]),
        "find-links": " ".join(address for address in sources.get("find-links", "").split() if address != dead),
        "no-index": "" if indexes else "1",
    }
    return {name: value for name, value in remaining.items() if value}


def hide_password(address: str) -> str:
    """Return a URL without its user and password."""
    return re.sub(r"//[^/]*@", "//", address)


def is_network_failure(output: str) -> bool:
    """Return whether uv's ``output`` says that a download has failed, which may work another time."""
    return bool(re.search(r"Failed to (fetch|download `)", output))


def cut_to_error(output: str) -> str:
    """Return the few lines of uv's ``output`` that say what has failed, and the end of a build's log."""
    lines = [line.strip()[:300] for line in output.splitlines() if line.strip()]
    first = next((number for number, line in enumerate(lines) if line.startswith(("error", "×"))), 0)
    end = next((number for number in range(first, len(lines)) if lines[number].startswith("hint:")), len(lines))
    lines = lines[first:end]
    return "\n".join(lines if len(lines) <= 4 else [*lines[:2], *lines[-2:]])


def make_source_options(sources: dict[str, str]) -> list[str]:
    """Return the flags that make ``uv pip install`` treat pip's package ``sources`` as pip does.

    URLs may hold passwords, so they aren't among the flags. :func:`make_variables` passes them.
    """
    options = ["--no-index"] if "no-index" in sources else []
    if "extra-index-url" in sources:
        options.append("--index-strategy=unsafe-best-match")  # as pip does
    return options


def make_variables(sources: dict[str, str], shared: Path) -> dict[str, str | None]:
    """Return the environment variables that give uv the package ``sources``, and a cache below ``shared``.

    For all but the sources, a value that the host has set itself wins. None stands for a variable to remove.
    """
    defaults = {
        "UV_CACHE_DIR": find_cache(shared),
        "UV_PYTHON_INSTALL_DIR": str(shared / "pythons"),
        "UV_SYSTEM_CERTS": "1",
        "GIT_TERMINAL_PROMPT": "0",
    }
    for name, value in _read_pip_settings(_CONNECTION).items():
        defaults.update(dict.fromkeys(_CONNECTION[name], value))
    variables: dict[str, str | None] = {name: os.environ.get(name) or value for name, value in defaults.items()}
    for name, variable in _SOURCES.items():
        if variable:
            variables[variable] = ("," if name == "find-links" else " ").join(sources.get(name, "").split()) or None
    return variables


def find_cache(shared: Path) -> str:
    """Return the folder of uv's cache: the one that the host has named, or else ours below ``shared``."""
    return os.environ.get("UV_CACHE_DIR") or str(shared / "cache")


def find_uv(folder: Path) -> str | None:
    """Return the path of the host's own uv, or else of the copy downloaded into ``folder``; None without either."""
    return find_program("uv", os.path.expanduser("~/.local/bin"), str(folder / "bin"))


def fetch_uv(folder: Path, sources: dict[str, str], tools: Tools) -> str:
    """Install uv from the package index into ``folder``, with pip or by a direct download, and return its path.

    Raises:
        ConfigurationError: If both ways fail.
    """
    program = folder / "bin" / "uv"
    options = ["--no-cache-dir", "--only-binary=:all:", "--retries=1", "--upgrade", "--target", folder]
    for requirement in (f"uv=={VERSION}", "uv"):  # a private mirror may have only some versions
        with suppress(ToolFailed):
            tools.run(sys.executable, "-m", "pip", "install", *options, requirement)
            return str(program)
    try:  # Debian and Ubuntu have a Python without pip
        if "no-index" in sources:
            raise ValueError("pip is set to use no index")
        content = _download(sources.get("index-url", PYPI))
    except (OSError, ValueError) as error:
        raise ConfigurationError(
            f"The installer uv is missing, and can't be downloaded: {error}.",
            "Install uv on the host, give it a package index with uv, or name an environment that it has with "
            "--python PATH.",
        ) from error
    program.parent.mkdir(parents=True, exist_ok=True)
    program.write_bytes(content)
    program.chmod(0o755)
    return str(program)


def _download(index: str) -> bytes:
    """Download the wheel of uv for this machine from a package index, and return the executable in it.

    Raises:
        ValueError: If the index has no such wheel, or its checksum is wrong.
        OSError: If the index can't be reached.
    """
    from urllib.request import urlopen  # importing it would slow down every start

    system = "macosx" if sys.platform == "darwin" else "manylinux"
    name = rf"uv-(?P<version>\d+(?:\.\d+)*)-py3-none-{system}[^\"]*_{platform.machine()}\.whl"
    pattern = rf'href="(?P<address>[^"]*{name})(?:#sha256=(?P<checksum>\w+))?'
    with urlopen(f"{index.rstrip('/')}/uv/", timeout=60) as page:
        found = list(re.finditer(pattern, page.read().decode()))
        links = {link["version"]: link for link in reversed(found)}  # a version's first wheel suits the oldest systems
        if not links:
            raise ValueError(f"{hide_password(index)} has no wheel of it for {system} on {platform.machine()}")
        version = VERSION if VERSION in links else max(links, key=lambda text: [int(part) for part in text.split(".")])
        link = links[version]
        address = urljoin(page.url, html.unescape(link["address"]))
    with urlopen(address, timeout=60) as download:
        wheel = download.read()
    if link["checksum"] and hashlib.sha256(wheel).hexdigest() != link["checksum"]:
        raise ValueError("its checksum is wrong")
    return zipfile.ZipFile(io.BytesIO(wheel)).read(f"uv-{version}.data/scripts/uv")
