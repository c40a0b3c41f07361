# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""distorch for ComfyUI: a MODEL whose forward runs on a cluster."""

from .comfy_internals import boundary  # first, because other modules read ComfyUI's names while they are imported

WEB_DIRECTORY = "./web"

if boundary.is_on(boundary.Feature.PACK):
    from . import startup
    from .nodes.registry import NODE_CLASS_MAPPINGS, NODE_DISPLAY_NAME_MAPPINGS

    startup.start()
else:
    from .sidebar import turned_off

    NODE_CLASS_MAPPINGS = {}
    NODE_DISPLAY_NAME_MAPPINGS = {}
    turned_off.serve()

__all__ = ["NODE_CLASS_MAPPINGS", "NODE_DISPLAY_NAME_MAPPINGS", "WEB_DIRECTORY"]
