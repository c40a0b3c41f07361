# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A backend that computes recorded graphs in this process, from safetensors files or tensors."""

import importlib.util
import json
import os
import sys
import types

import torch

from comfyui import wire
from comfyui.split_model import recording
from comfyui.split_model.recording import blobs, graph
from comfyui.split_model.recording import state as recording_state

WORKER = os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "agent", "engine", "torch", "worker")


def load_worker_checks():
    """Returns the worker's module that checks calls. The agent gives it the list of operations as a module."""
    source = types.ModuleType("operations_source")
    with open(os.path.join(WORKER, "operations.txt"), encoding="utf-8") as f:
        source.TEXT = f.read()
    sys.modules.setdefault(source.__name__, source)
    spec = importlib.util.spec_from_file_location("worker_calls", os.path.join(WORKER, "calls.py"))
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


class LocalBackend:
    """files maps a file's id to the path of a safetensors file, or to its tensors. graphs lists what was computed."""

    checks = None
    checked = set()

    def __init__(self, files=None):
        self.files, self.graphs = dict(files or {}), []

    def weights(self, file, tensors=None):
        """Returns a weight for each tensor of a file. With tensors, the file is added first."""
        if tensors is not None:
            self.files[file] = tensors
        return {name: recording.weight(file, name, t.shape, t.dtype) for name, t in self.tensors(file).items()}

    def tensors(self, file):
        if file.startswith(blobs.PREFIX):
            return recording_state.brought_files.find(file).tensors
        if isinstance(self.files[file], str):
            with open(self.files[file], "rb") as f:
                self.files[file] = wire.unpack(bytearray(f.read()))[0]
        return self.files[file]

    def compute(self, recorded):
        self.graphs.append(recorded)
        with torch.inference_mode():
            self.check(recorded)
            return graph.evaluate(recorded, lambda file, name: self.tensors(file)[name])

    @classmethod
    def check(cls, recorded):
        """Makes the worker's checks of each call."""
        cls.checks = cls.checks or load_worker_checks()
        for call in json.loads(recorded.text)["calls"]:
            if (text := json.dumps(call)) not in cls.checked:
                cls.checks.check(call)
                cls.checked.add(text)

    bring = staticmethod(blobs.bring)
