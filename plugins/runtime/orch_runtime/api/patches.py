"""The registry of changes to Python and other libraries. Importing it loads no library."""

from orch_runtime.patch_registry import Patch
