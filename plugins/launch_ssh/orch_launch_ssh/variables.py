"""Selection of the environment variables to forward to remote hosts, since ssh does not forward them by itself.

Libraries should behave remotely as they do locally. Variables that name a device, a system path or this host are not
forwarded. Like the token, the values travel on standard input and never appear in a command line.
"""

import re
from collections.abc import Mapping
from fnmatch import fnmatchcase

from orch_core.contracts.errors import ConfigurationError

ALWAYS = (
    *("OMP_*", "MKL_*", "KMP_*", "OPENBLAS_*", "PYTHONPATH"),
    *("TORCH_*", "PYTORCH_*", "CUBLAS_*", "HF_*", "TRANSFORMERS_*", "TOKENIZERS_*"),
    *("WANDB_*", "MLFLOW_*"),
)


def chosen(named: str, environment: Mapping[str, str]) -> Mapping[str, str]:
    """Return the variables of `environment` to forward: those in ALWAYS and those in `named`.

    `named` is a comma-separated list of names or patterns such as `AWS_*`. Raises ConfigurationError if a name without
    a wildcard is not set.
    """
    more = [name.strip() for name in named.split(",") if name.strip()]
    missing = [name for name in more if "*" not in name and name not in environment]
    if missing:
        raise ConfigurationError(f"--on-opt env={named}: {', '.join(missing)} is not set here")
    return {
        name: value
        for name, value in environment.items()
        if re.fullmatch(r"[A-Za-z_]\w*", name, re.ASCII)  # a shell cannot export other names
        and any(fnmatchcase(name, pattern) for pattern in (*ALWAYS, *more))
    }
