# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The processes that a ComfyUI has started."""

import psutil

TRACKER = "multiprocessing.resource_tracker"  # From Python 3.14 on, tqdm's lock starts it.


def list_children(pid):
    """Returns the running ones, without Python's own."""
    found = psutil.Process(pid).children()
    return [child for child in found if child.status() != psutil.STATUS_ZOMBIE and TRACKER not in str(child.cmdline())]
