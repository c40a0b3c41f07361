# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""ComfyUI's side of the part `upload` of `bench recorded`. It is used as bench_recorded.py is."""

from __future__ import annotations

import os
import time
from pathlib import Path
from unittest import mock

from bench_forward import serve
from bench_recorded import FULL, Recorded, memory

SMALL = dict(FULL, hidden_size=256, num_heads=2, depth=1, depth_single_blocks=1)
LAYERS, RANK = 1000, 512  # of the adapter: 2,000 tensors of 512 KiB
FIRST_STEPS, LATER_STEPS = 3, 4


def count_sent_bytes():
    """Returns the bytes that have left this process's network namespace."""
    rows = [line.replace(":", " ").split() for line in Path("/proc/self/net/dev").read_text().splitlines()[2:]]
    return sum(int(row[9]) for row in rows if row[0] != "lo")


class Uploads(Recorded):
    def write_small(self, request):
        self.comfy.utils.save_torch_file(self._flux(SMALL, self.torch.float32, "cpu").state_dict(), request["file"])
        return {}

    def _count_step_bytes(self, model, patch):
        """Samples with a patch, and returns the mean bytes that a later step sends."""
        model, x, sent = model.clone(), self._noise(1, 16, 64, 64), []
        model.set_model_post_input_patch(patch)
        text = [[self._noise(1, 256, 4096), {"pooled_output": self._noise(1, 768)}]]
        arguments = model, x, FIRST_STEPS + LATER_STEPS, 1.0, "euler", "simple", text, text, self.torch.zeros_like(x)
        self.comfy.sample.sample(*arguments, callback=lambda *_: sent.append(count_sent_bytes()), disable_pbar=True)
        return (sent[-1] - sent[-1 - LATER_STEPS]) / LATER_STEPS

    def measure(self, request):
        os.environ["DISTORCH_CONNECTION"] = request["connection"]
        nn, width, uploads = self.torch.nn, SMALL["hidden_size"], self.pack.endpoint.uploads
        model = self.pack.nodes.LoadDiffusionModel().load(os.path.basename(request["file"]), "f32", 0.0, "")[0]
        plain = self._count_step_bytes(model, lambda inputs: inputs)
        adapter = nn.ModuleList(
            nn.Sequential(nn.Linear(width, RANK, bias=False), nn.Linear(RANK, width, bias=False)) for _ in range(LAYERS)
        )

        def patch(inputs):
            token = inputs["img"][:, :1]
            return {**inputs, "img": inputs["img"] + sum(layer(token) for layer in adapter) / LAYERS}

        times = []  # from the first byte that is hashed to the end of the last upload

        def timed(owner, name):
            function = getattr(owner, name)

            def call(*args):
                times.append(time.perf_counter())
                result = function(*args)
                times.append(time.perf_counter())
                return result

            return mock.patch.object(owner, name, call)

        before = memory("VmRSS:")
        with timed(uploads.WeightFile, "iterate_chunks"), timed(uploads._Upload, "run"):
            patched = self._count_step_bytes(model, patch)
        sizes = [t.nbytes for t in adapter.parameters()]
        answer = {"tensors": len(sizes), "bytes": sum(sizes), "plain": plain, "patched": patched}
        return {**answer, "seconds": max(times) - min(times), "growth": memory("VmHWM:") - before}


if __name__ == "__main__":
    serve(Uploads)
