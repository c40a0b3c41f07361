# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Loaders as Use my other GPUs replaces them, with settings, flags and patches that change the weights.

The models compute in float32. A hand-written graph rounds differently from ComfyUI, so a bit-identical result also
shows that the model was recorded.
"""

import contextlib
import pathlib
from unittest import mock

import comfy.cli_args
import comfy.lora
import comfy.sd
import comfy.weight_adapter.lora
import encoder_cases
import harness
import nodes
import part_cases
import safetensors.torch
import torch
from harness import noise

LAYER = "diffusion_model.double_blocks.1.img_attn.qkv"
ROWS, COLUMNS = 384, 128
LEAST_EFFECT = 1e-4  # of a case's setting on the result, so that a setting without effect cannot pass
OTHER_PACK = """
def normalise_sum(magnitude, weight, difference, alpha, strength, dtype, function):
    total = weight + alpha * function(difference)
    return weight + strength * (total * magnitude.to(weight.device) / total.norm(dim=1, keepdim=True) - weight)

def average(patches, *args, **kwargs):
    return calculate_weight([(patch[0] / len(patches), *patch[1:]) for patch in patches], *args, **kwargs)
"""


def load(side: harness.Side, name: str, **inputs) -> tuple:
    """Runs one of ComfyUI's loaders, or its replacement."""
    if not side.is_remote:
        return side.node(name, "", **inputs)
    from comfyui.prompts import moves
    from comfyui.workers.planning.catalog import Catalog

    host = Catalog.describe_host()
    host = host._replace(flags=host.flags - {"dynamic_vram"})  # The local side cannot use it without a real driver.
    move = moves.find_moves({"1": {"class_type": name, "inputs": inputs}}, host)["1"]
    assert move.node, move.obstacle
    return side.node(None, move.node["class_type"], **move.node["inputs"])


def setting_flags(flags: dict):
    return mock.patch.dict(vars(comfy.cli_args.args), flags)


def add_lora(model, seed: int, is_dora: bool = False):
    tensors = {
        f"{LAYER}.lora_up.weight": noise(ROWS, 4, seed=seed) / 8,
        f"{LAYER}.lora_down.weight": noise(4, COLUMNS, seed=seed + 1) / 8,
    }
    if is_dora:
        tensors[f"{LAYER}.dora_scale"] = 1 + noise(ROWS, 1) / 10
    return comfy.sd.load_lora_for_models(model, None, tensors, 0.8, 0)[0]


def replacing(module, name: str, replacement: str):
    names = {"calculate_weight": comfy.lora.calculate_weight}
    exec(compile(OTHER_PACK, "/custom_nodes/other/__init__.py", "exec"), names)
    return mock.patch.object(module, name, names[replacement])


def halve_strengths(model):
    model = add_lora(model, 1)
    model.patches = {key: [(patch[0] / 2, *patch[1:]) for patch in listed] for key, listed in model.patches.items()}
    return model


def scale_blocks(model):
    """Does the same as FluxBlocksBuster+ of ComfyUI_essentials."""
    model = model.clone()
    for key in [key for key in model.model_state_dict() if "double_blocks." in key and key.endswith("qkv.weight")]:
        model.add_patches({key: (None,)}, 0.0, 0.5 if key.startswith(LAYER) else 1.0)
    return model


def rewrite(path: pathlib.Path, convert) -> None:
    tensors = convert(safetensors.torch.load(path.read_bytes()))
    safetensors.torch.save_file(tensors, f"{path}.part")
    pathlib.Path(f"{path}.part").replace(path)


def to_bfloat16(tensors: dict) -> dict:
    return {name: t.bfloat16() for name, t in tensors.items()}


def to_scaled_fp8(tensors: dict) -> dict:
    """Quantises the attention layers. ComfyUI then leaves all linear layers unrounded."""
    description = b'{"format": "float8_e4m3fn", "full_precision_matrix_mult": true}'
    for name in [name for name in tensors if name.endswith("qkv.weight")]:
        scale = tensors[name].abs().max() / 416
        tensors[name] = (tensors[name] / scale).to(torch.float8_e4m3fn)
        tensors[f"{name}_scale"] = scale
        tensors[name.replace(".weight", ".comfy_quant")] = torch.tensor(list(description), dtype=torch.uint8)
    return tensors


class Flux(harness.Case):
    """A family that has a hand-written graph."""

    def __init__(self, name, patch=None, weight_dtype="default", flag="", replace=None, convert=None, refusal=""):
        self.name = f"gpu/replaced loader:{name}"
        self.model = part_cases.find_model("Flux")
        self.patch = patch or (lambda model: model)
        self.weight_dtype = weight_dtype
        self.flags = {flag: True} if flag else {}
        self.replace = replace or contextlib.nullcontext
        self.convert = convert
        self.refusal = refusal

    def write(self, folder):
        self.model.write(folder)
        if self.convert:
            rewrite(folder / "diffusion_models" / self.model.file, self.convert)

    def shrink(self):
        return self.model.shrink()

    def load(self, side):
        plain = None if side.is_remote else load(side, "UNETLoader", unet_name=self.model.file, weight_dtype="default")
        with setting_flags(self.flags):
            return load(side, "UNETLoader", unet_name=self.model.file, weight_dtype=self.weight_dtype)[0], plain

    def run(self, loaded, during):
        model, plain = loaded
        with self.replace():
            latent = self.model.run(self.patch(model), during)
        if plain:
            assert (self.model.run(plain[0], during) - latent).abs().max() > LEAST_EFFECT, "the case changes nothing"
        return latent


class ComputeDtype(Flux):
    """Without a flag, a known family has bf16 weights. A node that asks for float32 must get the file's own."""

    def load(self, side):
        with setting_flags({"force_fp32": False}):
            return super().load(side)

    def run(self, loaded, during):
        model = loaded[0].clone()
        model.set_model_compute_dtype(torch.float32)
        return super().run((model, loaded[1]), during)


class Checkpoint(part_cases.Checkpoint):
    def __init__(self, *flags: str):
        self.name = f"gpu/replaced loader:checkpoint with {', '.join(flags)}"
        self.flags = {"fp32_vae": False, **dict.fromkeys(flags, True)}

    def load(self, side):
        with setting_flags(self.flags):
            return load(side, "CheckpointLoaderSimple", ckpt_name="a.safetensors")


class Encoder(encoder_cases.ScaledFP8):
    def __init__(self):
        super().__init__("stable_diffusion", "QWEN3_4B")
        self.name = "gpu/replaced loader:scaled encoder with fp8_e5m2_text_enc"

    def load(self, side):
        with setting_flags({"fp8_e5m2_text_enc": True}):
            return load(side, "CLIPLoader", clip_name=self.files[0], type=self.type)[0]


class ControlNet(part_cases.ControlNet):
    name = "gpu/replaced loader:ControlNet with fp8_e4m3fn_unet and a local MODEL"

    def load(self, side):
        _, _, vae = super().load(harness.Side())
        with setting_flags({"fp8_e4m3fn_unet": True}):
            net = load(side, "ControlNetLoader", control_net_name="a.safetensors")[0]
        return nodes.UNETLoader().load_unet(part_cases.FLUX.file, "default")[0], net, vae


def classes():
    return []


def cases():
    return [
        Flux("LoRA then DoRA", lambda model: add_lora(add_lora(model, 1), 3, is_dora=True)),
        Flux(
            "replaced DoRA formula",
            lambda model: add_lora(model, 3, is_dora=True),
            replace=lambda: replacing(comfy.weight_adapter.lora, "weight_decompose", "normalise_sum"),
        ),
        Flux(
            "replaced merge",
            lambda model: add_lora(add_lora(model, 1), 3),
            replace=lambda: replacing(comfy.lora, "calculate_weight", "average"),
        ),
        Flux("edited patches", halve_strengths),
        ComputeDtype("edited patches in float32 by a node", halve_strengths),
        Flux("scaled blocks", scale_blocks),
        Flux("fp8_e4m3fn", weight_dtype="fp8_e4m3fn"),
        Flux("fp8_e5m2 of a bf16 file", weight_dtype="fp8_e5m2", flag="fp8_e4m3fn_unet", convert=to_bfloat16),
        Flux("fp8_e4m3fn of a scaled file", weight_dtype="fp8_e4m3fn", convert=to_scaled_fp8),
        Flux("fp8 with a LoRA", lambda model: add_lora(model, 1), "fp8_e4m3fn", refusal="random numbers"),
        Flux("bf16_unet with a LoRA", lambda model: add_lora(model, 1), flag="bf16_unet"),
        Checkpoint("fp8_e5m2_unet", "fp8_e4m3fn_text_enc", "bf16_vae"),
        Checkpoint("fp16_unet", "bf16_text_enc"),
        Encoder(),
        ControlNet(),
    ]
