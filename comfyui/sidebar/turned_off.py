# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The sidebar tab of a pack that cannot start in this ComfyUI. It imports no module that uses ComfyUI's names."""

from __future__ import annotations

from typing import Any

from ..comfy_internals import boundary
from ..comfy_internals.host import running_prompt
from .view import Icon, Item, Tone, View

PROBLEM = {
    "what": "distorch cannot run in this ComfyUI.",
    "fix": "ComfyUI computes every prompt itself. Workflows with distorch's nodes do not load.",
    "command": "",
}


def serve() -> None:
    """Adds the tab's route. Raises ImportError with the cause if there is no server to add it to, as in a script."""
    routes = getattr(running_prompt.find_server(), "routes", None)
    if routes is None:
        raise ImportError(f"distorch: {boundary.notices[boundary.Feature.PACK]}")
    from aiohttp import web

    async def describe(_: Any) -> web.Response:
        causes = boundary.list_sentences()
        alert = Item(PROBLEM["what"], tone=Tone.FAULT, lines=(PROBLEM["fix"], *causes))
        view = View(alerts=(alert,), icon=Icon("!", Tone.FAULT))
        return web.json_response({"state": "error", "problem": PROBLEM, "turned_off": causes, "view": view.to_json()})

    routes.get("/distorch/sidebar")(describe)
