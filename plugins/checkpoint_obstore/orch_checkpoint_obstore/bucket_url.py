"""Parsing of an object store URL into a bucket and a folder in it."""

import re
from dataclasses import dataclass

from orch_core.contracts.errors import ConfigurationError

NOT_IN_BUCKETS = re.compile(r"[^A-Za-z0-9._$:-]")  # a colon: Ceph puts the tenant's name before it
NOT_A_FOLDER = re.compile(r"^\.\.?$|[\x00-\x1f\x7f\ud800-\udfff]")  # the last ones: bytes that are not UTF-8


@dataclass(frozen=True, slots=True)
class Folder:
    """A folder in a bucket. Its name is taken literally: `#`, `?` and `%` have no special meaning."""

    scheme: str
    bucket: str
    path: str  # without slashes at its ends; "": the whole bucket

    @classmethod
    def of(cls, url: str) -> "Folder":
        """Parse ``scheme://bucket/folder``, collapsing repeated slashes.

        Raise ConfigurationError for an invalid name.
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
        return cls(scheme, bucket, "/".join(names))
