# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Keeps ComfyUI's garbage collection after a prompt short.

ComfyUI calls gc.collect() when a prompt ends, at most every 10 s. That visits every object of PyTorch and
of ComfyUI's modules, and holds the GIL for several hundred milliseconds. Meanwhile the server cannot report
an interrupt or the prompt's end, and no thread can send a forward to the cluster.
"""

import atexit
import gc


def freeze_startup_objects() -> None:
    """Excludes the objects that exist now from later collections. Call it while ComfyUI starts.

    They are modules, classes and functions, which live as long as the process. Reference counting still
    frees a frozen object. Models are loaded later, so their cycles are collected as before.
    """
    gc.collect(1)  # frozen garbage is never freed, but a full collection would delay the start to free a few kB
    gc.freeze()
    atexit.register(gc.unfreeze)  # extension modules report objects that outlive the last collection as leaks
