"""The command `python -m orch_dashboard_panel.pages`, which renders the empty page to stdout (--keep: to the cache).

The garbage collector is disabled, which saves a quarter of the time: Bokeh creates many small, long-lived objects.
"""

import gc
import sys

gc.disable()

from orch_dashboard_panel.pages.render import render  # noqa: E402

if "--keep" in sys.argv:
    from orch_dashboard_panel.pages import page_cache  # needs orch_core, which a wheel's build environment lacks

    if (cache := page_cache.cache_folder()) is not None:
        page_cache.write(page_cache.path_in(cache), render())
else:
    sys.stdout.write(render())
gc.freeze()  # skips the final collection at exit
