"""The subcommands of `orch`, one in each module. `orch --help` imports this file, so it imports nothing."""

COMMANDS = {
    "run": "Train a script on several workers, here or on other hosts.",
    "resume": "Continue a job with its script, arguments and options.",
    "attach": "Show a job again, after --detach or a reboot.",
    "status": "Show how a job is doing.",
    "history": "List what has happened to a job, and where its time went.",
    "scale": "Change the number of workers while a job runs.",
    "drain": "Remove a worker without pausing the others.",
    "evict": "Declare an unreachable worker dead, or a coordinator's disk lost.",
    "restore": "Take a host that was set aside back into service.",
    "update": "Move a running job to the present code, or to new arguments.",
    "stop": "End a job after its current step.",
    "logs": "Show what workers have printed.",
    "stacks": "Show where in the code every worker is.",
    "checkpoint": "List, verify, export, delete or request checkpoints.",
    "dashboard": "Serve a live web page for a job.",
    "alerts": "Check a file of alert rules.",
    "coordinator": "Run a job's coordinator, for a job that you start by hand.",
    "agent": "Run workers of a multi-host job on this host.",
    "worker": "Run a single worker, which joins a coordinator.",
    "doctor": "Check this host's PyTorch, devices, limits and plugins.",
}
