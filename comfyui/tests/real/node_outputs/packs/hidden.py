# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Nodes that keep a number in each kind of hidden state. hidden_state.py predicts their results."""

import ctypes
import functools
import glob
import os
import random
import tempfile
import time

import comfy.model_management
import folder_paths
import numpy
import torch

WAIT_SECONDS = 120
libc = ctypes.CDLL(None)
generator = random.Random(0)
total = 0


class Totals:
    total = 0


def make_accumulator():
    enclosed = 0

    def accumulate(action, amount):
        nonlocal enclosed
        enclosed = {"read": enclosed, "add": enclosed + amount, "set": amount}[action]
        return enclosed

    return accumulate


accumulate = make_accumulator()


@functools.lru_cache
def find_box():
    return [0]


def is_child():
    return bool(os.environ.get("DISTORCH_LOOKAHEAD_CHILD"))


def use_variable(kind, action, amount):
    global total
    if kind == "closure":
        return accumulate(action, amount)
    if kind == "module":
        if action != "read":
            total = amount if action == "set" else total + amount
        return total
    if kind == "class":
        if action != "read":
            Totals.total = amount if action == "set" else Totals.total + amount
        return Totals.total
    box = find_box()
    if action != "read":
        box[0] = amount if action == "set" else box[0] + amount
    return box[0]


def name_file():
    return os.path.join(folder_paths.get_input_directory(), "number.bin")


def use_file(action, amount, seed):
    """Reads or writes one byte through the C library, and ignores all errors, as OpenCV does."""
    byte = ctypes.create_string_buffer(bytes([amount]), 1)
    descriptor = libc.open(os.fsencode(name_file()), os.O_WRONLY if action == "set" else os.O_RDONLY)
    (libc.write if action == "set" else libc.read)(descriptor, byte, 1)
    libc.close(descriptor)
    if is_child() and action == "edit":
        os.mkdir(os.path.join(tempfile.gettempdir(), f"has read {seed}"))
    return byte.raw[0]


def write_file(amount):
    with open(name_file() + ".new", "wb") as file:
        file.write(bytes([amount]))
    os.replace(name_file() + ".new", name_file())


class Node:
    FUNCTION = "run"
    INPUTS = {}

    @classmethod
    def INPUT_TYPES(cls):
        return {"required": {name: (kind, {}) for name, kind in cls.INPUTS.items()}}


class UseState(Node):
    """Is costly, because it has one matrix product on the GPU. It returns the number that it has found."""

    INPUTS = dict(model="OWN_MODEL", image="IMAGE", kind="STRING", action="STRING", amount="INT", seed="INT")
    RETURN_TYPES = ("IMAGE",)

    def run(self, model, image, kind, action, amount, seed):
        if kind == "object":
            if action != "read":
                self.total = amount if action == "set" else getattr(self, "total", 0) + amount
            number = getattr(self, "total", 0)
        elif kind == "generator":
            number = generator.randrange(1000)
        elif kind == "global generator":
            number = numpy.random.randint(1000)
        elif kind == "file":
            number = use_file(action, amount, seed)
        elif kind == "model file":
            number = 0
        else:
            number = use_variable(kind, "read" if action == "edit" else action, amount)
        ones = torch.ones(1, 3, device=comfy.model_management.get_torch_device())
        return ((float(number) * ones[:, :1] @ ones).cpu()[None, None],)


class ResetState(Node):
    """Runs in both processes. It passes the seed on, so that UseState follows it."""

    INPUTS = {"is_first": "BOOLEAN", "seed": "INT"}
    RETURN_TYPES = ("INT",)

    def run(self, is_first, seed):
        if is_first:
            for kind in ("module", "class", "closure", "lru_cache"):
                use_variable(kind, "set", 0)
            generator.seed(seed)
            numpy.random.seed(seed)
        return (seed,)


class EditState(Node):
    """Changes a variable only in ComfyUI, as a pack's dialog does, or the file after the child has read it."""

    INPUTS = {"image": "IMAGE", "kind": "STRING", "amount": "INT", "seed": "INT"}
    RETURN_TYPES = ("IMAGE",)

    def run(self, image, kind, amount, seed):
        if is_child():
            return (image,)
        if kind != "file":
            use_variable(kind, "set", amount)
            return (image,)
        deadline = time.monotonic() + WAIT_SECONDS
        while not glob.glob(f"{folder_paths.get_temp_directory()}/**/has read {seed}", recursive=True):
            assert time.monotonic() < deadline, "the child has not read the file"
            time.sleep(0.01)
        write_file(amount)
        return (image,)


class CountRuns(Node):
    """Counts in its object, as a node for numbered file names does. Each sequence begins with 1."""

    INPUTS = {"sequence": "INT", "seed": "INT"}
    RETURN_TYPES = ("INT",)
    latest = None, 0

    def run(self, sequence, seed):
        self.latest = sequence, 1 + (self.latest[1] if self.latest[0] == sequence else 0)
        return (self.latest[1],)


class CollectNumbers(Node):
    INPUTS = {"found": "IMAGE", "runs": "INT", "cached_runs": "INT", "image": "IMAGE"}
    RETURN_TYPES = ("IMAGE",)

    def run(self, found, runs, cached_runs, image):
        return (torch.tensor([found.max(), runs, cached_runs, *image[0, 0, 0]]),)


NODE_CLASS_MAPPINGS = {cls.__name__: cls for cls in Node.__subclasses__()}
