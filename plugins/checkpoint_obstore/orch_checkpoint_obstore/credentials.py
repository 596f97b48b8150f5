"""Detection of cloud credentials in the environment, and support for those that obstore cannot use by itself.

Without credentials, obstore would query the machine's metadata service. Outside a cloud that service does not answer,
and a mistyped variable would look like a network failure. So it is queried only if a variable gives its address.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from orch_core.contracts.errors import ConfigurationError

if TYPE_CHECKING:
    from obstore.auth.google import GoogleCredentialProvider

GOOGLE_FILE = "GOOGLE_APPLICATION_CREDENTIALS"
GOOGLE_SCOPE = "https://www.googleapis.com/auth/devstorage.read_write"
LOGIN = ".config/gcloud/application_default_credentials.json"  # `gcloud auth application-default login` writes it
VARIABLES: Mapping[str, tuple[str, ...]] = {  # one must be set; obstore reads them
    "s3": (
        *("AWS_ACCESS_KEY_ID", "AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"),
        *("AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_METADATA_ENDPOINT", "AWS_SKIP_SIGNATURE"),
    ),
    "gs": (
        *(GOOGLE_FILE, "GOOGLE_SERVICE_ACCOUNT", "GOOGLE_SERVICE_ACCOUNT_PATH", "SERVICE_ACCOUNT"),
        *("GOOGLE_SERVICE_ACCOUNT_KEY", "GOOGLE_BEARER_TOKEN", "GCE_METADATA_HOST", "GCE_METADATA_ROOT"),
        "GOOGLE_SKIP_SIGNATURE",
    ),
    "az": (
        *("AZURE_STORAGE_ACCOUNT_KEY", "AZURE_STORAGE_ACCESS_KEY", "AZURE_STORAGE_MASTER_KEY"),
        *("AZURE_STORAGE_SAS_KEY", "AZURE_STORAGE_SAS_TOKEN", "AZURE_STORAGE_TOKEN", "AZURE_CLIENT_SECRET"),
        *("AZURE_STORAGE_CLIENT_SECRET", "AZURE_FEDERATED_TOKEN_FILE", "AZURE_USE_AZURE_CLI"),
        *("IDENTITY_ENDPOINT", "AZURE_IDENTITY_ENDPOINT", "AZURE_MSI_ENDPOINT"),
        *("AZURE_STORAGE_USE_EMULATOR", "AZURE_SKIP_SIGNATURE"),
    ),
}


def are_given(scheme: str, environment: Mapping[str, str], home: Path) -> bool:
    """Return whether the environment or gcloud's login file has credentials for `scheme`.

    Empty variables do not count.
    """
    if scheme == "gs" and (home / LOGIN).exists():
        return True
    return any(environment.get(name) for name in VARIABLES[scheme])


def federated(environment: Mapping[str, str]) -> Path | None:
    """Return the path of Google's credentials file if it configures workload identity federation, or else None."""
    path = Path(environment.get(GOOGLE_FILE, ""))
    try:
        return path if json.loads(path.read_bytes())["type"] == "external_account" else None
    except OSError, ValueError, LookupError, TypeError:
        return None  # obstore reports what is wrong with the file


def provider(path: Path) -> GoogleCredentialProvider:
    """Return a token provider for the workload identity federation file `path`.

    Raises ConfigurationError if google-auth is not installed or the file is invalid.
    """
    try:
        from google.auth import aws, identity_pool
        from google.auth.exceptions import GoogleAuthError
        from obstore.auth.google import GoogleCredentialProvider
    except ImportError as error:
        raise ConfigurationError(
            f"{path} is for workload identity federation, which needs another package: install google-auth[requests]"
        ) from error
    try:
        kind = aws if ":aws:" in json.loads(path.read_bytes()).get("subject_token_type", "") else identity_pool
        return GoogleCredentialProvider(kind.Credentials.from_file(str(path), scopes=[GOOGLE_SCOPE]))
    except (GoogleAuthError, ValueError) as error:
        raise ConfigurationError(f"the credentials in {path} cannot be used: {error}") from error
