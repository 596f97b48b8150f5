"""The client for an object store's URL, with the class and the settings for each cloud provider."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any

from obstore.exceptions import BaseError
from obstore.store import AzureStore, GCSStore, S3Store

from orch_checkpoint_obstore import credentials
from orch_core.contracts.errors import ConfigurationError

if TYPE_CHECKING:
    from obstore.store import ObjectStore

CONNECT_S = 5.0
RETRIES = 6  # after 0.1, 0.2, 0.4 ... seconds
NOT_IN_BUCKETS = re.compile(r"[^A-Za-z0-9._$:-]")  # a colon: Ceph puts the tenant's name before it
NOT_A_FOLDER = re.compile(r"^\.\.?$|[\x00-\x1f\x7f\ud800-\udfff]")  # the last ones: bytes that are not UTF-8


@dataclass(frozen=True, slots=True)
class Cloud:
    """The client class and options for one cloud provider.

    `endpoints` are the environment variables that select another server. `advice` is shown if credentials are missing.
    """

    make: Callable[..., ObjectStore]
    endpoints: tuple[str, ...]
    advice: str
    options: Mapping[str, Any]


CLOUDS: Mapping[str, Cloud] = {
    "s3": Cloud(
        S3Store,
        ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"),
        "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or on a machine of AWS that has a role"
        " AWS_METADATA_ENDPOINT=http://169.254.169.254",
        {"config": {"disable_bulk_delete": True}},  # some servers lack it, and objects are deleted one at a time
    ),
    "gs": Cloud(
        GCSStore,
        ("GOOGLE_BASE_URL",),
        "set GOOGLE_APPLICATION_CREDENTIALS to the file with them, or on a machine of Google's that has a service"
        " account GCE_METADATA_HOST=metadata.google.internal",
        {},
    ),
    "az": Cloud(
        AzureStore,
        ("AZURE_STORAGE_ENDPOINT", "AZURE_ENDPOINT"),
        "set AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY, or on a machine of Azure that has an identity"
        " AZURE_MSI_ENDPOINT=http://169.254.169.254/metadata/identity/oauth2/token",
        {},
    ),
}


def opened(url: str, timeout_s: float) -> ObjectStore:
    """Create an object store client for `url`, without contacting the store.

    `timeout_s` limits each request, and the time within which it is retried. Raises ConfigurationError for an invalid
    URL or missing credentials.
    """
    scheme, bucket, folder = _parsed(url)
    cloud = CLOUDS[scheme]
    if not credentials.are_given(scheme, os.environ, Path(os.path.expanduser("~"))):
        raise ConfigurationError(f"there are no credentials for {url}: {cloud.advice}")
    options = dict(cloud.options)
    if scheme == "gs" and (path := credentials.federated(os.environ)) is not None:
        options["credential_provider"] = credentials.provider(path)
    plain = any(os.environ.get(name, "").startswith("http://") for name in cloud.endpoints)
    backoff = {"init_backoff": timedelta(seconds=0.1), "max_backoff": timedelta(seconds=timeout_s), "base": 2}
    try:
        return cloud.make(
            bucket,
            prefix=folder or None,
            **options,
            client_options={
                "allow_http": plain,
                "connect_timeout": timedelta(seconds=CONNECT_S),
                "timeout": timedelta(seconds=timeout_s),
            },
            retry_config={
                "max_retries": RETRIES,
                "retry_timeout": timedelta(seconds=timeout_s),
                "backoff": backoff,
            },
        )
    except (BaseError, ValueError) as error:
        why = str(error).strip().partition("\n")[0]
        raise ConfigurationError(f"{url} cannot be opened ({why}): {cloud.advice}") from error


def _parsed(url: str) -> tuple[str, str, str]:
    """Split ``scheme://bucket/folder``, collapsing repeated slashes. Raise ConfigurationError for an invalid name.

    The folder has no slashes at its ends, and is "" for the whole bucket. Its name is taken literally: `#`, `?` and `%`
    have no special meaning.
    """
    scheme, _, rest = url.partition("://")
    bucket, _, path = rest.partition("/")
    if not bucket:
        raise ConfigurationError(f"{url} names no bucket: write {scheme}://BUCKET/FOLDER")
    if wrong := NOT_IN_BUCKETS.search(bucket):
        raise ConfigurationError(
            f"{url}: the name of a bucket has no {wrong[0]!r} in it; write {scheme}://BUCKET/FOLDER"
        )
    names = [name for name in path.split("/") if name]
    for name in names:
        if NOT_A_FOLDER.search(name) or (scheme == "az" and "\\" in name):  # Azure turns it into a slash
            raise ConfigurationError(f"{url!r}: a folder in a bucket cannot be called {name!r}; name another one")
    return scheme, bucket, "/".join(names)
