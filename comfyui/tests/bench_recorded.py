# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""ComfyUI's side of `bench recorded`.

usage: bench_recorded.py COMFYUI_DIR [COMFYUI_FLAGS]

Requests and answers are lines of JSON, as in bench_forward.py.
"""

from __future__ import annotations

import importlib
import json
import os
import sys
import time
from pathlib import Path
from unittest import mock

from bench_forward import serve

FULL = dict(hidden_size=3072, num_heads=24, depth=19, depth_single_blocks=38, axes_dim=[16, 56, 56])
# As many operations as FULL, with almost no arithmetic. Its time is that of ComfyUI's Python and PyTorch's dispatcher.
NARROW = dict(FULL, hidden_size=16, num_heads=2, axes_dim=[4, 2, 2])
MEDIUM = dict(FULL, hidden_size=1024, num_heads=8, depth=4, depth_single_blocks=8)
SDXL = dict(
    image_size=32, in_channels=4, out_channels=4, model_channels=320, num_head_channels=64, context_dim=2048,
    adm_in_channels=2816, num_res_blocks=[2, 2, 2], channel_mult=[1, 2, 4], transformer_depth=[0, 0, 2, 2, 10, 10],
    transformer_depth_middle=10, transformer_depth_output=[0, 0, 0, 2, 2, 2, 10, 10, 10], num_classes="sequential",
    use_spatial_transformer=True, use_linear_in_transformer=True, legacy=False,
)  # fmt: skip
NARROW_SDXL = dict(SDXL, model_channels=32, num_head_channels=32, context_dim=16, adm_in_channels=16)
STEPS = 3  # of one round; the first is not timed


def memory(field):
    """Returns a field of this process's status in bytes."""
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) << 10 for line in lines if line.startswith(field))


class NoBackend:
    """Answers with zeros, so that only recording takes time."""

    def compute(self, graph):
        self.graph = graph
        return [sys.modules["torch"].zeros(of.bytes, dtype=sys.modules["torch"].uint8) for of in graph.outputs]


class Recorded:
    """Each public method answers the request of its name."""

    def __init__(self, comfy):
        self.comfy, self.torch = comfy, importlib.import_module("torch")
        sys.path.append(str(Path(__file__).resolve().parents[2]))
        for name in ("comfy.sample", "comfyui.nodes", "comfyui.recording.loading"):
            importlib.import_module(name)
        self.pack = sys.modules["comfyui"]
        self.backend = NoBackend()
        self.sides, self.outputs, self.deployment = {}, {}, None

    def _flux(self, sizes, dtype, device):
        fixed = dict(in_channels=16, out_channels=16, vec_in_dim=768, context_in_dim=4096, mlp_ratio=4.0, theta=10000)
        fixed.update(patch_size=2, qkv_bias=True, guidance_embed=True, txt_ids_dims=[], dtype=dtype, device=device)
        model = self.comfy.ldm.flux.model.Flux(**fixed, **sizes, operations=self.comfy.ops.disable_weight_init)
        for i, t in enumerate(model.state_dict().values() if device == "cpu" else ()):
            t.copy_(self._noise(*t.shape, seed=i) * (t[0].numel() ** -0.5 if t.dim() > 1 else 0.3))
        return model

    def _unet(self, sizes, dtype, device):
        unet = self.comfy.ldm.modules.diffusionmodules.openaimodel.UNetModel
        model = unet(**sizes, dtype=dtype, device=device, operations=self.comfy.ops.disable_weight_init)
        for t in model.state_dict().values():
            t.zero_()
        return model.eval().requires_grad_(False)

    def _unet_arguments(self, sizes, side, text, dtype):
        """Returns the arguments of a step with guidance."""
        shapes = dict(
            x=(2, 4, side, side),
            timesteps=(2,),
            context=(2, text, sizes["context_dim"]),
            y=(2, sizes["adm_in_channels"]),
        )
        return {name: self._noise(*shape).to(dtype) for name, shape in shapes.items()}

    def _noise(self, *shape, seed=0):
        return self.torch.randn(shape, generator=self.torch.Generator().manual_seed(seed))

    def _arguments(self, side, text, dtype, device="cpu"):
        shapes = dict(x=(1, 16, side, side), timestep=(1,), context=(1, text, 4096), y=(1, 768), guidance=(1,))
        return {name: self._noise(*shape).to(device, dtype) for name, shape in shapes.items()}

    def write_full(self, request):
        """Writes FLUX.1 in bf16 as a sparse file."""
        header, size = {}, 0
        for name, t in self._flux(FULL, self.torch.bfloat16, "meta").state_dict().items():
            header[name] = {"dtype": "BF16", "shape": t.shape, "data_offsets": [size, size + t.nbytes]}
            size += t.nbytes
        text = json.dumps(header).encode()
        with open(request["file"], "wb") as f:
            f.write(len(text).to_bytes(8, "little") + text)
            f.truncate(8 + len(text) + size)
        os.utime(request["file"], (time.time() - 86400,) * 2)  # a new file that ends in zeros counts as unfinished
        return {"bytes": size}

    def write_medium(self, request):
        self.comfy.utils.save_torch_file(self._flux(MEDIUM, self.torch.float32, "cpu").state_dict(), request["file"])
        return {}

    def load_full(self, request):
        """Loads the header of the sparse file and records three forwards. Returns the peak growth of memory."""
        os.environ["DISTORCH_CONNECTION"] = request["connection"]
        recording, cluster, bf16 = self.pack.recording, self.pack.endpoint.state.cluster, self.torch.bfloat16
        before = memory("VmRSS:")
        with recording.loading.loading(cluster, bf16):
            path = recording.loading.path(cluster, "diffusion_models", os.path.basename(request["file"]))
            model = self.comfy.sd.load_diffusion_model(path).model.diffusion_model
        given = self._arguments(128, 512, bf16)
        self.sides["recording"] = lambda: recording.call(self.backend, model, **given, transformer_options={})
        for _ in range(3):
            self.sides["recording"]()
        growth = memory("VmHWM:") - before
        for name, baseline, arguments in (
            ("meta", self._flux(FULL, bf16, "meta"), self._arguments(128, 512, bf16, "meta")),
            ("narrow", self._flux(NARROW, self.torch.float32, "cpu"), self._arguments(2, 1, self.torch.float32)),
        ):
            self.sides[name] = lambda model=baseline, given=arguments: model(**given, transformer_options={})
        return {"growth": growth, "operations": len(json.loads(self.backend.graph.text)["ops"])}

    def load_sdxl(self, request):
        """Builds SDXL without weights, and a narrow one that computes here."""
        recording, f16, f32 = self.pack.recording, self.torch.float16, self.torch.float32
        model, given = self._unet(SDXL, f16, "meta"), self._unet_arguments(SDXL, 128, 77, f16)
        model.load_state_dict(
            {k: recording.weight("0" * 64, k, t.shape, f16) for k, t in model.state_dict().items()}, assign=True
        )
        narrow, few = self._unet(NARROW_SDXL, f32, "cpu"), self._unet_arguments(NARROW_SDXL, 4, 1, f32)
        self.sides["sdxl"] = lambda: recording.call(self.backend, model, **given, transformer_options={})
        self.sides["narrow_sdxl"] = lambda: narrow(**few, transformer_options={})
        self.sides["sdxl"]()
        return {"operations": len(json.loads(self.backend.graph.text)["ops"])}

    def write_narrow(self, request):
        self.comfy.utils.save_torch_file(
            self._unet(NARROW_SDXL, self.torch.float32, "cpu").state_dict(), request["file"]
        )
        os.utime(request["file"], (time.time() - 86400,) * 2)  # see write_full
        return {}

    def load_narrow(self, request):
        """Loads the narrow SDXL on the cluster. ComfyUI's loader would not recognise it."""
        os.environ["DISTORCH_CONNECTION"] = request["connection"]
        loading, cluster, f32 = self.pack.recording.loading, self.pack.endpoint.state.cluster, self.torch.float32
        model, few = self._unet(NARROW_SDXL, f32, "meta"), self._unet_arguments(NARROW_SDXL, 4, 1, f32)
        file = loading.path(cluster, "diffusion_models", os.path.basename(request["file"]))
        model.load_state_dict(loading.Reader(cluster, f32).read(file)[0], assign=True)
        self.deployment = self.pack.node_classes.loaders.create_deployment("diffusion", file.header, {})
        self.sides["worker"] = lambda: self.pack.recording.call(self.deployment, model, **few, transformer_options={})
        return {}

    def compute(self, request):
        """Returns the time for which the agent computed the last forward of a run."""
        run = self.pack.remote.Run()
        with self.deployment.running(run), mock.patch.object(run, "take", wraps=run.take) as take:
            for _ in range(STEPS):
                self.sides[request["side"]]()
        self.pack.remote.end(self.pack.endpoint.state.cluster, run)
        (stage,) = json.loads(take.call_args.args[0]["timing"])["stages"]
        return {"seconds": stage["compute_seconds"]}

    def forward(self, request):
        begin = time.perf_counter()
        self.sides[request["side"]]()
        return {"seconds": time.perf_counter() - begin}

    def load_medium(self, request):
        """Loads the model here and on the cluster. Returns the forecast of a step, before any step was timed."""
        os.environ["DISTORCH_CONNECTION"] = request["connection"]
        nodes = self.pack.nodes
        self.sides["local"] = self.comfy.sd.load_diffusion_model(request["file"], {"dtype": self.torch.float32})
        self.sides["cluster"] = nodes.LoadDiffusionModel().load(os.path.basename(request["file"]), "f32", 0.0, "")[0]
        for name in ("local", "cluster"):  # with a patch, even a known family is recorded
            self.sides[name].set_model_post_input_patch(lambda inputs: inputs)
        self._sample("cluster", 1)
        (deployment,) = self.pack.endpoint.state.cluster.client().get("/v1/deployments")["deployments"]
        if not deployment["spec"].get("recorded"):
            raise RuntimeError("the model was not recorded")
        return {"forecast": deployment["forecast"]["step_s"]}

    def _sample(self, side, steps):
        """Returns the time at the end of each step."""
        x, ends = self._noise(1, 16, 64, 64), []
        text = [[self._noise(1, 256, 4096), {"pooled_output": self._noise(1, 768)}]]
        arguments = self.sides[side], x, steps, 1.0, "euler", "simple", text, text, self.torch.zeros_like(x)
        self.outputs[side] = self.comfy.sample.sample(
            *arguments, callback=lambda *_: ends.append(time.perf_counter()), disable_pbar=True
        )
        return ends

    def step(self, request):
        ends = self._sample(request["side"], STEPS)
        return {"seconds": (ends[-1] - ends[0]) / (STEPS - 1)}

    def compare(self, request):
        local, cluster = self.outputs["local"], self.outputs["cluster"]
        return {"difference": ((local - cluster).norm() / local.norm()).item()}


if __name__ == "__main__":
    serve(Recorded)
