# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Cases that matter only with a GPU, in ComfyUI or in the cluster."""

import contextlib
import itertools
from typing import NamedTuple
from unittest import mock

import comfy.cli_args
import comfy.lora
import comfy.model_management
import diffusion_cases
import fake_gpu
import harness
import part_cases
import small_worker
import torch
import vae_cases
from harness import noise

DTYPES = (torch.float16, torch.bfloat16, torch.float32)


class GPU(NamedTuple):
    name: str
    major: int
    emulated_dtypes: list[str]  # as its agent reports them
    amd_architecture: str = ""

    @contextlib.contextmanager
    def installed(self):
        """Makes this the GPU by which both ComfyUI and the node pack choose dtypes."""
        device = {"kind": "cuda", "memory": fake_gpu.MEMORY, "emulated_dtypes": self.emulated_dtypes}
        with (
            mock.patch.dict(
                vars(fake_gpu.properties), name=self.name, major=self.major, gcnArchName=self.amd_architecture
            ),
            mock.patch.object(torch.version, "hip", "7.1" if self.amd_architecture else None),
            mock.patch.object(comfy.model_management, "FORCE_FP32", False),
            mock.patch.object(comfy.cli_args.args, "fp32_vae", False),
            mock.patch("comfyui.split_model.recording.loading._list_nodes", return_value=[{"devices": [device]}]),
        ):
            yield


GTX_1660 = GPU("GTX 1660", 7, ["bf16", "f16"])
GPUS = (GPU("RTX 4090", 8, []), GPU("RTX 2060", 7, ["bf16"]), GTX_1660)
GPUS += (GPU("RX 6800", 10, ["bf16"], "gfx1030"), GPU("RX 7900", 11, [], "gfx1100"))


class DTypes(harness.Case):
    """The dtypes of a VAE and of a large diffusion model's weights, for every list of supported dtypes."""

    def __init__(self, gpu: GPU):
        self.name, self.shrink = f"gpu/dtypes:{gpu.name}", gpu.installed

    def write(self, folder):
        pass

    def load(self, side):
        return (
            side.pack.split_model.recording.loading.loading(side.pack.cluster.endpoint.state.cluster)
            if side.is_remote
            else contextlib.nullcontext()
        )

    def run(self, loading, during):
        lists = [[*halves, torch.float32] for n in range(3) for halves in itertools.permutations(DTYPES[:2], n)]
        with loading:
            chosen = [comfy.model_management.vae_dtype(fake_gpu.GPU, supported) for supported in lists]
            chosen += [comfy.model_management.unet_dtype(fake_gpu.GPU, 12 * 10**9, supported) for supported in lists]
        return torch.tensor([DTYPES.index(dtype) for dtype in chosen])


def planning_in_float32():
    """Lets the agent take a graph with float16 weights. A CPU computes them, but has no forecast for them."""
    from comfyui.split_model.recording.deployment import RecordedTarget

    build = RecordedTarget._spec
    return mock.patch.object(RecordedTarget, "_spec", lambda *args: {**build(*args), "dtype": "f32"})


class SmallVAE(vae_cases.VAE):
    def __init__(self, name: str):
        super().__init__("AutoencoderKL", vae_cases.SD_KEYS, {**vae_cases.KL, "num_res_blocks": 1})
        self.name = f"gpu/{name}"


class OutOfMemory(SmallVAE):
    """The plan fits, but a convolution runs out of memory. ComfyUI must then decode in tiles."""

    def load(self, side):
        return super().load(side), side.is_remote

    def run(self, loaded, during):
        (vae, is_remote), latent = loaded, noise(1, 4, 1, small_worker.MAX_COLUMNS // 7)  # the VAE scales by 8
        if is_remote:
            return vae.decode(latent)
        comfy.model_management.load_models_gpu([vae.patcher])
        return vae.decode_tiled_(latent).movedim(1, -1)


class Overflow(SmallVAE):
    refusal = "overflows in f16; load it with the dtype bf16"

    def load(self, side):
        inputs = {"dtype": "f16"} if side.is_remote else {}
        return side.node("VAELoader", "DistorchLoadVAE", vae_name="a.safetensors", **inputs)[0]

    def run(self, vae, during):
        with planning_in_float32():
            return vae.decode(noise(1, 4, 2, 2) * 1e5)


class Diffusion(part_cases.Combined):
    """Samples twice with one of the small diffusion models."""

    def __init__(self, name: str, cls: str):
        self.name, self.model = f"gpu/{name}:{cls}", next(m for m in diffusion_cases.MODELS if m.cls == cls)
        self.members = (self.model,)

    def load(self, side):
        return self.model.load(side)

    def run(self, model, during):
        return [self.model.run(model, during) for _ in range(2)]


class WithLoRA(Diffusion):
    def load(self, side):
        model, tensors = super().load(side), {}
        shapes = {key: w.shape for key, w in model.model.state_dict().items() if key.endswith("attn1.to_q.weight")}
        for seed, (key, (rows, columns)) in enumerate(shapes.items()):
            tensors[f"{key}.lora_up.weight"] = noise(rows, 4, seed=seed) / 8
            tensors[f"{key}.lora_down.weight"] = noise(4, columns, seed=seed) / 8
        assert model.add_patches(comfy.lora.load_lora(tensors, {key: key for key in shapes}), 0.8)
        return model


class FullGPU(Diffusion):
    """An agent beside ComfyUI has filled the GPU."""

    def load(self, side):
        return super().load(side), 600 << 20 if side.is_remote else fake_gpu.state.free_bytes

    def run(self, loaded, during):
        model, free_bytes = loaded
        with mock.patch.object(fake_gpu.state, "free_bytes", free_bytes):
            return super().run(model, during)


class ManualCast(Diffusion):
    """A GTX 16 stores a model that is too large for float32 in float16, and computes it in float32."""

    def load(self, side):
        inputs = {"model": self.model.file, "dtype": "default", "virtual_vram_gb": 0.0, "allocation": ""}
        inputs = inputs if side.is_remote else {"unet_name": self.model.file, "weight_dtype": "default"}
        with (
            GTX_1660.installed(),
            mock.patch.object(comfy.model_management, "maximum_vram_for_weights", return_value=0),
        ):
            model = side.node("UNETLoader", "DistorchLoadDiffusionModel", **inputs)[0]
        assert (model.model.get_dtype(), model.model.manual_cast_dtype) == (torch.float16, torch.float32)
        return model

    def run(self, model, during):
        with planning_in_float32():
            return super().run(model, during)


class ControlNetWithLocalVAE(part_cases.ControlNet):
    """The ControlNet joins the graph of a MODEL of the cluster, and ComfyUI's own VAE encodes its hint meanwhile."""

    name = "gpu/ControlNet with a local VAE"

    def load(self, side):
        net = side.node("ControlNetLoader", "DistorchLoadControlNet", control_net_name="a.safetensors")[0]
        return part_cases.FLUX.load(side), net, vae_cases.FLUX.load(harness.Side())


def classes():
    return []


def cases():
    return [
        *map(DTypes, GPUS),
        OutOfMemory("VAE out of memory"),
        Overflow("float16 overflow"),
        ManualCast("GTX 16", "SDXL"),
        WithLoRA("LoRA", "SD15"),
        ControlNetWithLocalVAE(),
        *(FullGPU("full GPU", cls) for cls in ("SD15", "StableAudio", "Stable_Zero123", "SD21UnclipL", "Flux")),
    ]
