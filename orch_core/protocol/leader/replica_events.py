"""Events for coordinators that have lost their log. Such a coordinator has no vote until its folder is back, or it is
replaced."""

from dataclasses import replace

from orch_core.contracts.cluster_state import Document
from orch_core.protocol.leader.failure_detector import Observed

SETTLED_S = 2.0  # by then a new leader has heard from all coordinators that live


def watch(document: Document, observed: Observed, now: float, wall: float) -> Document:
    """The document with the coordinators that are refused now, and with those that count again."""
    for replica in sorted(observed.refused.difference(document.refused)):
        text = (
            f"coordinator {replica} has started without its log, so it has no vote: restore its folder, or, if that is "
            f"lost for good, run `orch evict {replica} --dead`"
        )
        document = replace(document, refused=(*document.refused, replica)).told(wall, "refused", text)
    if now - observed.leading_since < SETTLED_S:
        return document
    for replica in document.refused:
        if replica not in observed.refused | observed.unheard:
            left = tuple(other for other in document.refused if other != replica)
            document = replace(document, refused=left).told(wall, "healed", f"coordinator {replica} has a vote again")
    return document
