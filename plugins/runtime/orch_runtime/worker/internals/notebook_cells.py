"""The place of a call in an IPython session, by which ``orch.init()`` recognizes a cell that is run again."""

import sys
from dataclasses import dataclass
from types import FrameType
from typing import Self


@dataclass(frozen=True, slots=True)
class CellCall:
    """A call from the function `caller`, during the `execution` of a cell. Outside of IPython that is always None."""

    execution: int | None
    caller: str

    @classmethod
    def of(cls, frame: FrameType) -> Self:
        """Describe the call that `frame` is making."""
        shell = getattr(sys.modules.get("IPython"), "get_ipython", lambda: None)()
        return cls(getattr(shell, "execution_count", None), frame.f_code.co_qualname)

    def repeats(self, first: Self, *, has_trained: bool) -> bool:
        """Return whether this call of ``orch.init()`` begins another training than the call `first`.

        Before training, a call from another function comes from a helper that only needs the present run.
        """
        return self.execution != first.execution and (has_trained or self.caller == first.caller)
