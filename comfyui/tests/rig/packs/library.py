# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A node pack whose nodes need state of ComfyUI's server: an index from its start-up, and a client's uploads."""

import asyncio
import contextlib
import os
import sqlite3
from collections.abc import Mapping

import folder_paths
import nodes
import script
import server
import torch
from aiohttp import web

INDEX = {}  # The file of each LoRA, by its name without the extension.
UPLOADS = {}  # The seed of a latent, by key.
TASKS = []


def count_start():
    """Writes into a database, which a child may not do."""
    path = os.path.join(folder_paths.get_user_directory(), "library.sqlite")
    with contextlib.closing(sqlite3.connect(path)) as database, database:
        database.execute("CREATE TABLE IF NOT EXISTS starts (process)")
        database.execute("INSERT INTO starts VALUES (?)", (script.name_process(),))


def scan():
    INDEX.update({os.path.splitext(name)[0]: name for name in folder_paths.get_filename_list("loras")})


async def keep_index():
    await asyncio.to_thread(scan)
    await asyncio.sleep(3600)


async def start(app):
    os.makedirs(folder_paths.get_user_directory(), exist_ok=True)
    count_start()
    TASKS.append(asyncio.create_task(keep_index()))


server.PromptServer.instance.app.on_startup.append(start)


@server.PromptServer.instance.routes.post("/library/upload")
async def upload(request):
    UPLOADS.update(await request.json())
    scan()
    return web.json_response({})


class IndexedLora(nodes.Node):
    """Applies a LoRA that the index has."""

    INPUTS = {"model": "MODEL", "name": "STRING"}
    RETURN_TYPES = ("MODEL",)

    def run(self, model, name):
        return nodes.LoraLoaderModelOnly().run(model, INDEX[name], 0.8)


def make_latent(seed):
    return {"samples": torch.randn(1, 16, 8, 8, generator=torch.Generator().manual_seed(seed))}


class UploadedLatent(nodes.Node):
    INPUTS = {"key": "STRING"}
    RETURN_TYPES = ("LATENT",)

    def run(self, key):
        return (make_latent(UPLOADS[key]),)


class ETN_LoadImageCache(UploadedLatent):
    """Has the name of Krita's loader. Its upload is gone once it has been read."""

    def run(self, key):
        return (make_latent(UPLOADS.pop(key)),)


class LazySound(Mapping):
    """Can only be read in ComfyUI, as if it started FFmpeg."""

    def __init__(self, seed):
        self._seed = seed

    def __getitem__(self, key):
        assert script.name_process() == "parent"
        return make_latent(self._seed)[key]

    def __iter__(self):
        return iter(["samples"])

    def __len__(self):
        return 1


class VHS_LoadVideo(nodes.Node):
    """Has the name and the sockets of VideoHelperSuite's loader, but returns latents."""

    INPUTS = {"video": "INT"}
    RETURN_TYPES = ("LATENT", "INT", "LATENT")

    @classmethod
    def IS_CHANGED(cls, video):
        return video

    def run(self, video):
        return make_latent(video), 1, LazySound(video + 1)


class CopyLatent(nodes.Node):
    INPUTS = {"samples": "LATENT"}
    RETURN_TYPES = ("LATENT",)

    def run(self, samples):
        return (dict(samples),)


NODE_CLASS_MAPPINGS = {name: value for name, value in globals().items() if hasattr(value, "RETURN_TYPES")}
