"""A script that writes down what its process was given."""

import json
import os
import sys
from pathlib import Path

facts = {"variables": dict(os.environ), "argv": sys.argv, "path": sys.path[0], "name": __name__, "cwd": os.getcwd()}
Path(os.environ["FACTS"], f"{os.environ['RANK']}.json").write_text(json.dumps(facts))
print(f"out of {os.environ['RANK']}")
print(f"err of {os.environ['RANK']}", file=sys.stderr)
