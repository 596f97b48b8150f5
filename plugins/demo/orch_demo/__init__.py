"""The `orch demo` plugin: scenarios that run real jobs, narrate them and check their claims.

A demo uses orch as a user would: it starts `orch run`, polls the status, sends commands and signals, and reads the
workers' step logs. The rest of the product does not depend on this package.

`command` defines the subcommand, and each module of `scenarios` is one demo. A scenario receives a `Stage`, through
which it prints messages, records claims and starts jobs. The jobs train the scripts in `script/`. `report` writes the
collected results as HTML and JSON.

`self_test` has the trainings of `orch doctor --train`.
"""
