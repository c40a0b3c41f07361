# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Wraps comfy.sample.sample on request, as AnimateDiff and other packs do when they are imported."""

import comfy.sample
from aiohttp import web
from server import PromptServer

NODE_CLASS_MAPPINGS = {}
wrapped = []


@PromptServer.instance.routes.post("/sampling-wrapper")
async def wrap_sampling(request):
    """The wrapper scales the noise. A factor of None removes it."""
    factor = (await request.json())["factor"]
    if wrapped:
        comfy.sample.sample = wrapped.pop()
    if factor is not None:
        wrapped.append(original := comfy.sample.sample)
        comfy.sample.sample = lambda model, noise, *args, **kwargs: original(model, factor * noise, *args, **kwargs)
    return web.json_response({})
