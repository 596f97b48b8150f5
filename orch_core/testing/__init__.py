"""Test support for plugin authors. The distribution orch-testing implements the modules of this package."""

from orch_core.forwarding import import_required

import_required("orch_testing")
