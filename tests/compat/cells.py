"""The cells of `make compat`. Each differs from the development environment in one library, and what that needs."""

from dataclasses import dataclass

OF_TRANSFORMERS = ("trainer", "sft", "accelerate", "autosave")


@dataclass(frozen=True)
class Cell:
    """An environment, and the scripts that train in it.

    Attributes:
        name: The library that varies, a dash, and which of its versions this is.
        scripts: Names in `trial.SCRIPTS`.
        packages: pip's requirements. A library without a number is its newest release.
        python: The program that makes an environment of its own. By default it is the present Python.
        is_separate: Whether pip makes an environment of its own. Otherwise `packages` overlay the present one.
    """

    name: str
    scripts: tuple[str, ...]
    packages: tuple[str, ...] = ()
    python: str = ""
    is_separate: bool = False

    @property
    def library(self) -> str:
        return self.name.partition("-")[0]


CELLS = (
    Cell(
        "transformers-oldest",
        OF_TRANSFORMERS,
        ("transformers==5.3.0", "accelerate==1.11.0", "trl==1.0.0", "peft==0.18.1", "kernels==0.12.3"),
    ),
    Cell(
        "transformers-middle",
        OF_TRANSFORMERS,
        ("transformers==5.15.0", "accelerate==1.14.0", "trl==1.10.0", "kernels==0.16.0"),
    ),
    Cell("transformers-newest", OF_TRANSFORMERS, ("transformers", "accelerate", "trl")),
    Cell("lightning-oldest", ("lightning",), ("lightning==2.4.0",)),
    Cell("lightning-middle", ("lightning",), ("lightning==2.5.6",)),
    Cell("lightning-newest", ("lightning",), ("lightning",)),
    Cell("deepspeed-newest", ("deepspeed",), ("deepspeed",)),
    Cell("torch-oldest", ("loop",), ("torch==2.9.0",), is_separate=True),
    Cell("torch-newest", ("loop", "accelerate"), ("torch", "accelerate"), is_separate=True),
    Cell("python-3.14", ("loop", "accelerate")),
    Cell("python-3.15", ("loop", "accelerate"), ("accelerate",), python="python3.15", is_separate=True),
)
BY_NAME = {cell.name: cell for cell in CELLS}
