# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A node pack that makes the PC seem to have two NVIDIA GPUs. ComfyUI and its child compute on the CPU.

The simulated GPUs of the Linux tests need a CUDA build of PyTorch, which PyPI does not have for Windows.
"""

import collections
import ctypes
import importlib
import os
import pathlib
import types

import folder_paths
import nodes
import server
import torch
from aiohttp import web

PACKAGE = nodes.NODE_CLASS_MAPPINGS["DistorchDemoText"].__module__.rsplit(".", 2)[0]
GPUS = importlib.import_module(f"{PACKAGE}.workers.hardware.gpus")
READ_NODES = GPUS.read_nodes
C_RUNTIME = ctypes.CDLL("ucrtbase")

assert pathlib.Path.read_text.__code__.co_filename.startswith("pathlib"), "the standard library is not in an archive"
pathlib.Path(os.devnull).read_bytes()  # The library dill, which the Impact Pack needs, does this at its import.

counts = collections.Counter()  # Only ComfyUI counts, because a node that changes a variable cannot run in a child.


def read_nodes_with_gpus(previous):
    answer = READ_NODES(previous)
    devices = [
        {"name": f"cuda:{index}", "kind": "cuda", "uuid": uuid, "memory": 1 << 34, "free": 1 << 34}
        for index, uuid in enumerate(("own", "other"))
    ]
    return {**answer, "nodes": [{**node, "devices": devices} for node in answer["nodes"]]}


def read_properties(_):
    """A child selects its GPU by UUID. ComfyUI on Windows selects the first one by number."""
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", "")
    return types.SimpleNamespace(uuid=visible if visible.startswith("GPU-") else "GPU-own")


GPUS.read_nodes = read_nodes_with_gpus
torch.cpu.get_device_properties = read_properties


@server.PromptServer.instance.routes.get("/two_gpus/counts")
async def read_counts(_):
    return web.json_response(counts)


def count_sampling():
    counts["samplings"] += 1


class PackSampler(nodes.KSampler):
    """Stands for a pack's sampler. It reads a file that no input names."""

    def sample(self, seed, **inputs):
        if "DISTORCH_LOOKAHEAD_CHILD" not in os.environ:
            count_sampling()
        with open(os.path.join(folder_paths.get_input_directory(), "偏移.txt"), encoding="utf-8") as file:
            return super().sample(seed=seed + int(file.read()), **inputs)


class SavingSampler(nodes.KSampler):
    def sample(self, **inputs):
        with open(os.path.join(folder_paths.get_output_directory(), "diary.txt"), "a", encoding="utf-8") as file:
            file.write("sampled")
        return super().sample(**inputs)


class PathSampler(nodes.KSampler):
    """Reads its seed through the zipped standard library."""

    def sample(self, seed, **inputs):
        text = pathlib.Path(folder_paths.get_input_directory(), "seed.txt").read_text()
        return super().sample(seed=int(text), **inputs)


class NativeSampler(nodes.KSampler):
    """Reads its seed in native code."""

    def sample(self, seed, **inputs):
        path = os.path.join(folder_paths.get_input_directory(), "seed.txt")
        descriptor = C_RUNTIME._wopen(path, os.O_RDONLY)
        text = ctypes.create_string_buffer(8)
        C_RUNTIME._read(descriptor, text, len(text) - 1)
        C_RUNTIME._close(descriptor)
        return super().sample(seed=int(text.value), **inputs)


NODE_CLASS_MAPPINGS = {each.__name__: each for each in (PackSampler, SavingSampler, PathSampler, NativeSampler)}
