# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A node pack whose costly nodes depend on variables. It does not need distorch."""

import logging
import pathlib
import random
import threading

import comfy.cli_args
import comfy.local_flux
import comfy.utils
import nodes
import server
import torch
from aiohttp import web

SHIFT_FILE = pathlib.Path(__file__).with_name("shift.txt")
HISTORY = []
SETTINGS = {"boost": 1.0}
FILTERS = {}
WORDS = dict.fromkeys(range(1_000_000), 1.0)
progress = comfy.utils.ProgressBar(1)
log = logging.getLogger("remembering")
lock = threading.Lock()
shift = float(SHIFT_FILE.read_text(encoding="utf-8")) if SHIFT_FILE.exists() else 0.0
last_latent = None


@server.PromptServer.instance.routes.post("/remembering")
async def configure(request):
    """Changes the variables of ComfyUI's process, as a dialog or a button for refreshing does."""
    global shift
    fields = await request.json()
    SETTINGS.update({name: fields[name] for name in SETTINGS.keys() & fields})
    comfy.local_flux.AXES = tuple(fields.get("axes", comfy.local_flux.AXES))
    vars(comfy.cli_args.args).update(fields.get("flags", {}))
    if "seed" in fields:
        random.seed(fields["seed"])
        torch.manual_seed(fields["seed"])
    shift = float(SHIFT_FILE.read_text(encoding="utf-8")) if SHIFT_FILE.exists() else 0.0
    return web.json_response({})


class OffsetSampler(nodes.KSampler):
    """Adds a number to its result."""

    def run(self, **inputs):
        offset = self.find_offset()
        return ({"samples": super().run(**inputs)[0]["samples"] + offset},)


class ChatSampler(OffsetSampler):
    def find_offset(self):
        HISTORY.append("a message")
        return len(HISTORY)


class BoostedSampler(OffsetSampler):
    def find_offset(self):
        return SETTINGS["boost"]


class RefreshedSampler(OffsetSampler):
    def find_offset(self):
        return shift


class ContinuingSampler(OffsetSampler):
    def find_offset(self):
        return torch.initial_seed() % 7


class DrawingSampler(OffsetSampler):
    def find_offset(self):
        return random.random()


class CachingSampler(OffsetSampler):
    def find_offset(self):
        with lock:
            if "filter" not in FILTERS:
                log.info("loading the filter")
                FILTERS["filter"] = torch.nn.Identity()
        progress.total += 1
        progress.update_absolute(1)
        return FILTERS["filter"](1.0)


class WordSampler(OffsetSampler):
    def find_offset(self):
        return WORDS[654_321]


class ThreadSampler(OffsetSampler):
    def find_offset(self):
        threading.Thread(target=lambda: threading.Event().wait(), daemon=True).start()
        return 1.0


class TallyingSampler(nodes.KSampler):
    """Counts its runs in its cached input, and adds that count to its result."""

    def run(self, model, **inputs):
        (latent,) = super().run(model, **inputs)
        count = model.model_options["runs"] = model.model_options.get("runs", 0) + 1
        return ({"samples": latent["samples"] + count},)


class StoringSampler(nodes.KSampler):
    def run(self, **inputs):
        global last_latent
        (latent,) = super().run(**inputs)
        last_latent = 2 * latent["samples"]
        return (latent,)


class StoredLatent(nodes.Node):
    INPUTS = {"seed": "INT"}
    RETURN_TYPES = ("LATENT",)

    def run(self, seed):
        return ({"samples": last_latent},)


NODE_CLASS_MAPPINGS = {name: value for name, value in globals().items() if hasattr(value, "RETURN_TYPES")}
