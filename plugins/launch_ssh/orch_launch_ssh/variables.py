"""Selection of the environment variables to forward to remote hosts, since ssh does not forward them by itself.

Libraries should behave remotely as they do locally. Host-specific variables, such as CUDA_VISIBLE_DEVICES and PATH, are
forwarded only if the user names them. Like the token, the values travel on standard input and never appear in a
command line.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase

from orch_core.contracts.errors import ConfigurationError
from orch_core.contracts.launch import MACHINE, AgentCommand

ALWAYS = (
    *("OMP_*", "MKL_*", "KMP_*", "OPENBLAS_*", "PYTHONPATH"),
    *("TORCH_*", "PYTORCH_*", "CUBLAS_*", "NCCL_*", "HF_*", "TRANSFORMERS_*", "TOKENIZERS_*"),
    *("FI_*", "UCX_*"),  # libfabric and UCX, which NCCL's network plugins use
    *("WANDB_*", "MLFLOW_*"),
)
LIBRARIES = "LD_LIBRARY_PATH"
HOST = "ORCH_SSH_HOST"  # set for an agent: its host's name in the list
FORWARDED = "ORCH_SSH_FORWARDED"  # set for an agent: the names of the variables that were forwarded to it


@dataclass(frozen=True, slots=True)
class Variables:
    """The variables that a launcher forwards from `environment`: those in ALWAYS and those in `named`.

    `named` is the value of `--on-opt env`: a comma-separated list of names or patterns such as `AWS_*`. A launcher
    inside an agent forwards only what that agent was sent, and none of its host's own settings.
    """

    named: str
    environment: Mapping[str, str]

    @property
    def own_host(self) -> str:
        """The name of this host in the list if this process is an agent, and otherwise ""."""
        return self.environment.get(HOST, "")

    def check(self) -> None:
        """Raise ConfigurationError if a name without a wildcard is not set."""
        missing = [name for name in _split(self.named) if "*" not in name and name not in self.environment]
        if missing:
            raise ConfigurationError(f"--on-opt env={self.named}: {', '.join(missing)} is not set here")

    def added_to(self, agent: AgentCommand) -> AgentCommand:
        """Return `agent` with the named variables, which thus also reach a container that cleans its environment."""
        return agent.with_variables(",".join(_split(self.named)), self._available())

    def warnings(self, agent: AgentCommand) -> Sequence[str]:
        """Return a warning if LD_LIBRARY_PATH is set and stays here. Without its network plugin, NCCL uses TCP."""
        if not self.environment.get(LIBRARIES) or LIBRARIES in agent.environment:
            return ()
        return (
            f"{LIBRARIES} is set here, but is not passed to the hosts: if they need it, for example for NCCL's network "
            f"plugin, use --env {LIBRARIES}",
        )

    def for_agent(self, host: str) -> Mapping[str, str]:
        """Return the variables to set for the agent on `host`. Raises ConfigurationError as :meth:`check` does."""
        self.check()
        patterns = [*ALWAYS, *_split(self.named)]
        chosen = {
            name: value
            for name, value in self._available().items()
            if any(fnmatchcase(name, pattern) for pattern in patterns)
        }
        return {**chosen, HOST: host, MACHINE: host, FORWARDED: ",".join(chosen)}

    def _available(self) -> Mapping[str, str]:
        sent = _split(self.environment.get(FORWARDED, ""))
        return {
            name: value
            for name, value in self.environment.items()
            if re.fullmatch(r"[A-Za-z_]\w*", name, re.ASCII)  # a shell cannot export other names
            and (not self.own_host or name in sent)
        }


def _split(names: str) -> list[str]:
    return [name.strip() for name in names.split(",") if name.strip()]
