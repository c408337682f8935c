"""Google's application default credentials: obstore reads the common kinds, and google-auth the others."""

import json
from pathlib import Path
from typing import TYPE_CHECKING

from gradientmail_core.errors import ConfigurationError
from gradientmail_core.utils.user_text import read_variable

if TYPE_CHECKING:
    from obstore.store import GCSCredentialProvider

VARIABLE = "GOOGLE_APPLICATION_CREDENTIALS"
GCLOUD_FILE = "~/.config/gcloud/application_default_credentials.json"
OBSTORE_KINDS = frozenset({None, "service_account", "authorized_user"})
_SCOPE = "https://www.googleapis.com/auth/cloud-platform"  # impersonating a service account needs this one


def find_token_provider() -> "GCSCredentialProvider | None":
    """Return a source of tokens for credentials that obstore can't read, such as workload identity federation.

    Returns None for those that it can. Raises :class:`ConfigurationError` if the credentials can't be used.
    """
    kind = read_credentials_kind()
    if kind in OBSTORE_KINDS:
        return None
    try:
        import google.auth.transport.requests
        from obstore.auth.google import GoogleCredentialProvider
    except ImportError:
        raise ConfigurationError(
            f"Google's credentials of the type {kind!r} need google-auth.", "Run: pip install 'google-auth[requests]'"
        ) from None
    try:
        credentials, _ = google.auth.default(scopes=[_SCOPE])
    except google.auth.exceptions.GoogleAuthError as error:  # its text may quote a token
        raise ConfigurationError(
            f"Google's credentials of the type {kind!r} don't work ({type(error).__name__}).", f"Check {VARIABLE}."
        ) from None
    return GoogleCredentialProvider(credentials)


def read_credentials_kind() -> str | None:
    """Return the ``type`` in Google's file of application default credentials, such as ``service_account``.

    Returns None if there is no such file, as on Google's own machines. Raises :class:`ConfigurationError` if the file
    can't be used.
    """
    configured_path = read_variable(VARIABLE)
    path = Path(configured_path or GCLOUD_FILE).expanduser()
    if configured_path is None and not path.exists():
        return None
    try:
        return str(json.loads(path.read_text("utf-8"))["type"])
    except OSError as error:
        raise ConfigurationError(
            f"Google's credentials can't be read from {path}: {error.strerror}.",
            f"Check {VARIABLE}. In a container, mount the file.",
        ) from None
    except (ValueError, KeyError, TypeError):
        raise ConfigurationError(
            f"{path} isn't a file of Google's credentials, or an editor has changed its encoding.",
            "Use the file as Google created it: JSON in UTF-8, without a byte order mark.",
        ) from None
