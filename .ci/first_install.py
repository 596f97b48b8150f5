"""Check this machine before `make` downloads anything, and choose the build of PyTorch for it.

    first_install.py [BUILD | --check]

Prints pip's options for PyTorch, and tells the user on stderr what will be downloaded. BUILD is `pypi`, or one of
PyTorch's own indexes, such as `cpu` or `cu126`. Old versions of Python must be able to run this file and refuse.
"""

import platform
import re
import subprocess
import sys

#: What PyPI's build of the PyTorch in constraints.txt needs, which is for CUDA 13, and the same for CUDA 12.
NEW_DRIVER = 580
NEW_GPU = 7.5
OLDEST_DRIVER = 525
BLACKWELL = 10.0  # the first compute capability for which the build for CUDA 12.6 has no code
OLDEST_GLIBC = (2, 28)


def objection() -> str:
    """Return why orch or PyTorch's wheels cannot run here, or an empty string."""
    if platform.system() != "Linux":
        return "orch needs Linux: use a container or a virtual machine, or WSL 2 on Windows"
    if sys.version_info < (3, 14):
        return "orch needs Python 3.14 or newer: make PYTHON=/path/to/python3.14"
    if platform.machine() not in ("x86_64", "aarch64"):
        return f"PyTorch has no wheels for {platform.machine()}: build it, and install orch with pip"
    library, version = platform.libc_ver()
    if library != "glibc" or tuple(map(int, version.split(".")[:2])) < OLDEST_GLIBC:
        return "PyTorch's wheels need glibc 2.28 or newer: use a container, or conda-forge's PyTorch and pip"
    return ""


def gpus() -> "list[tuple[int, float]]":
    """Return the driver's major version and the compute capability of each NVIDIA GPU."""
    command = ["nvidia-smi", "--query-gpu=driver_version,compute_cap", "--format=csv,noheader"]
    try:
        listed = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False).stdout
    except (OSError, subprocess.TimeoutExpired):
        return []
    return [(int(driver), float(kind)) for driver, kind in re.findall(r"(?m)^(\d+)[\d.]*, (\d+\.\d+)", listed)]


def choose(found: "list[tuple[int, float]]") -> "tuple[str, str]":
    """Return the build for these GPUs and a sentence about it. Exits if none of the builds runs on them."""
    if not found:
        return "pypi", "No NVIDIA GPU was found. For a download of 0.2 GB, press Ctrl-C and add TORCH=cpu."
    driver = found[0][0]
    kinds = [kind for _, kind in found]
    if driver >= NEW_DRIVER and min(kinds) >= NEW_GPU:
        return "pypi", ""
    if driver < OLDEST_DRIVER or max(kinds) >= BLACKWELL:
        sys.exit(f"NVIDIA's driver {driver} is too old: update it to {NEW_DRIVER}, or train on CPUs with TORCH=cpu")
    return (
        "cu126",
        f"PyPI's build needs driver {NEW_DRIVER} and a Turing GPU or newer, and this host does not have both.",
    )


def main(asked: str = "") -> None:
    if objection():
        sys.exit(objection())
    if asked == "--check":
        return
    if not re.fullmatch(r"[a-z0-9.]*", asked):
        sys.exit(f"TORCH={asked} names no build of PyTorch: give pypi, cpu, or a name such as cu126")
    build, why = (asked, "") if asked else choose(gpus())
    index = f"https://download.pytorch.org/whl/{build}"
    size = "0.2 GB" if build == "cpu" else "about 3 GB for GPUs"
    source = "PyPI" if build == "pypi" else index
    print(f"Downloading PyTorch from {source} ({size}), and about 0.1 GB of other packages from PyPI.", file=sys.stderr)
    print(*[why] * bool(why), "This happens once, and pip skips what it has.", file=sys.stderr)
    print("" if build == "pypi" else f"--extra-index-url {index}")


if __name__ == "__main__":
    main(*sys.argv[1:])
