"""`project.py` with W&B imported first: that import takes longer with each module that is already loaded."""

import wandb  # noqa: F401, I001
import project  # noqa: F401
