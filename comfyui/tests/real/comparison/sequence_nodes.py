# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The node pack of the seeded sequences. Its nodes wait, fail, send messages and keep state."""

import collections
import os
import time

import comfy.model_management
import comfy.utils
from PIL import Image
from server import PromptServer


class Node:
    FUNCTION, CATEGORY, RETURN_TYPES = "run", "test", ("IMAGE",)

    @classmethod
    def INPUT_TYPES(cls):
        return {"required": {"image": ("IMAGE",), "text": ("STRING", {})}, "hidden": {"node_id": "UNIQUE_ID"}}


class Gate(Node):
    """Reports progress, and then waits until the file that text names exists."""

    def run(self, image, text, node_id):
        comfy.utils.ProgressBar(2).update(1)
        while not os.path.exists(text):
            comfy.model_management.throw_exception_if_processing_interrupted()
            time.sleep(0.002)
        return (image,)


class Fail(Node):
    def run(self, image, text, node_id):
        raise ValueError(text)


class Report(Node):
    """Sends progress, previews, a progress text, and a message of its own."""

    def run(self, image, text, node_id):
        server, bar = PromptServer.instance, comfy.utils.ProgressBar(2)
        preview = Image.fromarray((image[0] * 255).byte().numpy())
        for step in (1, 2):
            bar.update_absolute(step, 2, ("PNG", preview, None))
        server.send_progress_text(text, node_id, server.client_id)
        server.send_sync("sequence-report", {"node": node_id, "text": text}, server.client_id)
        return (image,)


class Count(Node):
    """Counts its runs for each text, like a loader that takes the next file of a folder."""

    RETURN_TYPES, counts = ("INT",), collections.Counter()

    @classmethod
    def IS_CHANGED(cls, **inputs):
        return float("nan")

    def run(self, image, text, node_id):
        self.counts[text] += 1
        return (self.counts[text],)


NODE_CLASS_MAPPINGS = {f"Sequence{node.__name__}": node for node in Node.__subclasses__()}
