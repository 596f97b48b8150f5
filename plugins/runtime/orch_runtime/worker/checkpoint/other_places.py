"""Fallback locations outside a job's store, where a worker can read checkpoints or write the job's final one."""

import socket
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from orch_core.contracts.checkpoint import CheckpointStore, scheme_of
from orch_core.contracts.job import NEWEST, JobSpec
from orch_runtime.checkpoints import local_copies, manifests
from orch_runtime.checkpoints.combined_store import CombinedStore
from orch_runtime.local.temporary_places import hosts_vanish
from orch_runtime.rpc.submit_host_store import SubmitHostStore

SENDING_CREDENTIALS = {  # the advice for each kind of bucket
    "s3": "If only your shell has the variables, send them with --secret 'AWS_*'",
    "gs": (
        "A gcloud login and the file that GOOGLE_APPLICATION_CREDENTIALS names do not reach other hosts: put the text "
        "of a service account's key into GOOGLE_SERVICE_ACCOUNT_KEY, and add --secret GOOGLE_SERVICE_ACCOUNT_KEY"
    ),
    "az": (
        "If only your shell has the variables, send them with --secret 'AZURE_*'; `az login` does not reach other hosts"
    ),
}


@dataclass(frozen=True, slots=True)
class OtherPlaces:
    """The fallback locations for checkpoints: the job's folder on this host, and the host that submitted the job.

    The submitting host applies only with `orch run --on`. By default there are no such locations.
    """

    spec: JobSpec | None = None
    home: Path | None = None  # contains the folders of all jobs on this host
    submit_host: SubmitHostStore | None = None

    @classmethod
    def of(cls, spec: JobSpec, home: Path | None, address: str, token: str) -> OtherPlaces:
        """Return a job's fallback locations. `address` is where the submitting host serves checkpoints, or ""."""
        may_have_some = address and (spec.shares_place or hosts_vanish(spec))
        return cls(spec, home, SubmitHostStore(address, token) if may_have_some else None)

    @property
    def folder_of_copies(self) -> Path | None:
        """The folder for the final checkpoint if the store fails, or None if the store is in the job's folder."""
        if self.spec is None or self.home is None or not self.spec.shares_place:
            return None
        return local_copies.folder_of(self.spec, self.home)

    def around(self, store: CheckpointStore, wanted: str) -> CheckpointStore:
        """Return a store that combines the job's `store` with the fallback locations, to read checkpoint `wanted`.

        If a location cannot be listed, the error is ignored as long as another location has that checkpoint. Errors
        from the host that submitted the job are normally ignored in any case, because that host may be asleep or gone.
        They count only when the job is being resumed from its newest checkpoint.
        """
        copies = None if self.spec is None or self.home is None else local_copies.existing(self.spec, self.home)
        if copies is None and self.submit_host is None:
            return store

        def on_error(failed: CheckpointStore, error: Exception, keys: Sequence[str]) -> None:
            if wanted not in manifests.whole(keys) and (failed is not self.submit_host or wanted == NEWEST):
                raise error

        return CombinedStore(
            [location for location in (copies, store, self.submit_host) if location is not None], store, on_error
        )

    def explain_refusal(self, why: str) -> str:
        """Return the message for a job that ends at its start, because the store refuses this host for reason `why`."""
        text = f"{socket.gethostname()} cannot write checkpoints: {why}"
        spec = self.spec
        backend = "" if spec is None or spec.cluster is None else spec.cluster.backend
        if spec is None or backend in ("", "slurm") or scheme_of(spec.checkpoint) not in SENDING_CREDENTIALS:
            return text  # the workers have the variables of the user's shell, or need none
        return f"{text}. {SENDING_CREDENTIALS[scheme_of(spec.checkpoint)]}"


NOWHERE = OtherPlaces()
