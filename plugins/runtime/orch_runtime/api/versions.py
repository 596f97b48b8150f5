"""The policy for the versions of libraries whose internals a plugin uses. Importing it loads no library."""

from orch_runtime.tested_versions import Needs, admit, missing, unused
