# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A route that compares the pack's table with the running ComfyUI."""

import pathlib
import sys
from unittest import mock

from aiohttp import web


def install():
    if server := getattr(getattr(sys.modules.get("server"), "PromptServer", None), "instance", None):
        server.routes.get("/test/boundary")(compare_table)


async def compare_table(request):
    import nodes

    pack = sys.modules[nodes.NODE_CLASS_MAPPINGS["DistorchPlan"].__module__.rsplit(".", 2)[0]]
    with mock.patch.object(sys, "path", [*sys.path, str(pathlib.Path(__file__).resolve().parents[2])]):
        import unlisted_names

    unlisted_names.install_replacements(pack)
    with pack.split_model.recording.reuse.ModuleCache().attach(mock.Mock()):
        replaced = unlisted_names.find_replaced(pack)
    inspection = pack.comfy_internals.boundary.inspection
    expected = list(filter(inspection.is_expected, pack.comfy_internals.boundary.ENTRIES))
    unlisted = replaced - unlisted_names.list_names("REPLACED")
    unlisted |= unlisted_names.find_overridden(pack) - unlisted_names.list_names()
    problems = [
        *pack.comfy_internals.boundary.notices.values(),
        *(f"{name} is not in the table" for name in sorted(unlisted)),
    ]
    problems += filter(None, (entry.compare(inspection.find_signature(entry)) for entry in expected))
    return web.json_response({"entries": len(expected), "replaced": sorted(replaced), "problems": problems})
