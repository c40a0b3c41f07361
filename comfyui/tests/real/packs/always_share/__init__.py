# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Has the second GPU share every step. Those of the small models are too short for a forecast to ask for that."""

import sys

from aiohttp import web
from server import PromptServer

NODE_CLASS_MAPPINGS = {}


def find_module(name):
    return next(module for path, module in list(sys.modules.items()) if path.endswith(f".{name}"))


@PromptServer.instance.routes.post("/always-share")
async def always_share(request):
    """With is_equal false, the first step waits for the child. min_pixels is the smallest shared sampling of a pack."""
    fields = await request.json()
    teams = find_module("placement.teams")

    def find_sharing(state, *_):
        (gpu,) = state.household.usable
        partner = teams.Partner(gpu.name, gpu.key, fields["percent"], fields["is_equal"] and gpu.equals_own)
        return teams.Sharing(teams.Team((partner,), 1 if fields.get("divides_tokens") else 2), teams.Timing(1e-3))

    teams.find_sharing = find_sharing
    find_module("placement.partners")._is_worth_waiting = lambda *_: True  # A busy machine must not decide a check.
    find_module("executor.shared_node").MIN_PIXELS = fields.get("min_pixels", 0)
    if fields.get("divides_tokens"):
        find_module("placement.partners")._should_await_greeting = lambda *_: True
        find_module("shared_forward.block_check").BlockCheck.judge = lambda _: None
    return web.json_response({})
