# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The node "Run on the cluster" behind ComfyUI's own loaders, and the weights that such loaders keep in ComfyUI."""

import asyncio
import json
from unittest import TestCase, mock

import comfy.hooks
import comfy.model_management
import comfy.model_patcher
import comfy.sd
import comfy.utils
import encoder_cases
import execution
import harness
import nodes
import part_cases
import safetensors.torch
import torch
import vae_cases
from comfy_execution.graph import DynamicPrompt
from encoder_cases import WIDTH
from harness import noise
from part_cases import FLUX

LOCAL = harness.Side()


def move(side, model=None, clip=None, vae=None, **inputs):
    if not side.is_remote:
        return model, clip, vae
    outputs = side.node(None, "DistorchRunOnCluster", model=model, clip=clip, vae=vae, **inputs)
    assert vae is not None or "its input vae is not connected" in outputs[2].message
    return outputs


def add_lora(patcher, seed: int, suffix: str):
    """Changes the first weight with a suffix."""
    key, weight = next(item for item in patcher.model.named_parameters() if item[0].endswith(suffix))
    assert patcher.add_patches({key: ("diff", (noise(*weight.shape, seed=seed) / 8,))}, 0.5)


class Pickle(part_cases.Checkpoint):
    """A pickled checkpoint with LoRAs before and after the node. The inputs are in use before and after it too."""

    name = "any_loader/pickle"

    def write(self, folder):
        super().write(folder)
        weights = safetensors.torch.load_file(folder / "checkpoints" / "a.safetensors")
        torch.save({"state_dict": weights}, folder / "checkpoints" / "a.ckpt")

    def with_loras(self, seed, model, clip, vae):
        model, clip = model.clone(), clip.clone()
        add_lora(model, seed, "to_v.weight"), add_lora(clip.patcher, seed, "v_proj.weight")
        return model, clip, vae

    def load(self, side):
        given = self.with_loras(1, *nodes.CheckpointLoaderSimple().load_checkpoint("a.ckpt"))
        comfy.model_management.load_models_gpu([given[0], given[1].patcher])
        return self.with_loras(2, *move(side, *given)), given

    def run(self, loaded, during):
        return super().run(loaded[0], during), super().run(loaded[1], lambda: None)


class Flux(part_cases.Combined):
    members, stages = (FLUX,), 1

    def run(self, model, during):
        text = [[noise(1, 5, WIDTH), {"pooled_output": noise(1, FLUX.settings["vec_in_dim"])}]]
        return part_cases.sample(model, text, (16, 8, 8), during)


class PackPatcher(comfy.model_patcher.ModelPatcher):
    def pre_run(self):
        super().pre_run()
        self.model.gain = 0.5


class Captured(Flux):
    """A pack has a patcher class, replaces a layer, and keeps a layer in a closure. LoRAs follow the node."""

    name = "any_loader/captured layer"

    def load(self, side):
        model = FLUX.load(LOCAL)
        model.__class__, base = PackPatcher, model.model
        layer = base.diffusion_model.double_blocks[0].img_attn.proj

        def replacement(args, extra):
            out = extra["original_block"](args)
            return {**out, "img": out["img"] + base.gain * layer(out["img"])}

        model.set_model_patch_replace(replacement, "dit", "double_block", 0)
        wrapped = torch.nn.Sequential(base.diffusion_model.txt_in, torch.nn.Tanh())
        model.add_object_patch("diffusion_model.txt_in", wrapped)
        model = move(side, model)[0].clone()
        add_lora(model, 1, "img_attn.proj.weight")
        return model


class FP8(Flux):
    def __init__(self, is_scaled: bool):
        self.name, self.is_scaled = "any_loader/fp8" + (":scaled" if is_scaled else ""), is_scaled

    def write(self, folder):
        super().write(folder)
        self.path = str(next((folder / "diffusion_models").iterdir()))

    def load(self, side):
        weights = comfy.utils.load_torch_file(self.path)
        settings = json.dumps({"format": "float8_e4m3fn", "full_precision_matrix_mult": True}).encode()
        for name in [k for k in weights if k.endswith("qkv.weight") and self.is_scaled]:
            weights[name], weights[f"{name}_scale"] = (weights[name] / 0.03).to(torch.float8_e4m3fn), torch.tensor(0.03)
            weights[name.removesuffix("weight") + "comfy_quant"] = torch.tensor(list(settings), dtype=torch.uint8)
        options = {} if self.is_scaled else {"dtype": torch.float8_e4m3fn}
        model = comfy.sd.load_diffusion_model_state_dict(weights, options)
        weight = model.model.diffusion_model.double_blocks[0].img_attn.qkv.weight
        assert getattr(weight, "_qdata", weight).dtype == torch.float8_e4m3fn
        return move(side, model)[0]


class Dtype(FP8):
    """The node's dtype gives the result of a loader with that dtype."""

    def __init__(self):
        self.name = "any_loader/dtype"

    def load(self, side):
        weights = {name: t.bfloat16() for name, t in comfy.utils.load_torch_file(self.path).items()}
        model = comfy.sd.load_diffusion_model_state_dict(weights, {"dtype": torch.bfloat16} if side.is_remote else {})
        model.model.manual_cast_dtype = None  # as on a GPU
        return move(side, model, dtype="f32")[0]


class FP8Encoder(encoder_cases.TextEncoder):
    stages = 1

    def __init__(self):
        super().__init__("stable_diffusion", "CLIP_L")
        self.name = "any_loader/fp8:text encoder"

    def load(self, side):
        clip = super().load(LOCAL)
        clip.cond_stage_model.to(torch.float8_e4m3fn)
        return move(side, clip=clip)[1]


class HookedEncoder(FP8Encoder):
    """A hook LoRA and a merge with another encoder precede the node."""

    def __init__(self):
        super().__init__()
        self.name = "any_loader/hook and merge"

    def load(self, side):
        clip, other = (encoder_cases.TextEncoder.load(self, LOCAL) for _ in range(2))
        add_lora(other.patcher, 1, "v_proj.weight")
        clip.add_patches({k: p for k, p in other.get_key_patches().items() if "v_proj" in k}, 0.3, 0.7)
        layer = "lora_te_text_model_encoder_layers_0_self_attn_k_proj"
        lora = {f"{layer}.lora_up.weight": noise(WIDTH, 4) / 4, f"{layer}.lora_down.weight": noise(4, WIDTH) / 4}
        hooks = clip.patcher.forced_hooks = comfy.hooks.create_hook_lora(lora, 0.0, 1.0)
        clip.patcher.register_all_hook_patches(hooks, comfy.hooks.create_target_dict(comfy.hooks.EnumWeightTarget.Clip))
        assert any(clip.patcher.hook_patches.values())
        return move(side, clip=clip)[1]


class Subclass(Flux):
    name, refusal = "any_loader/tensor subclass", "MODEL has the weight img_in.weight of the tensor class PackedTensor"

    def load(self, side):
        model = FLUX.load(LOCAL)
        if side.is_remote:
            parameters = model.model.diffusion_model.img_in._parameters
            parameters["weight"] = parameters["weight"].as_subclass(type("PackedTensor", (torch.Tensor,), {}))
        return move(side, model)[0]


class ChangedLater(Flux):
    """Another branch of the workflow changes one element of the loader's MODEL."""

    name, refusal = "any_loader/changed later", "changed the weight diffusion_model.img_in.weight of the MODEL"

    def load(self, side):
        self.original = FLUX.load(LOCAL)
        model = move(side, self.original)[0]
        self.original.model.diffusion_model.img_in.weight.data[0, 1] += 1
        return model


class QueuedAgain(ChangedLater):
    """After the refusal, ComfyUI runs the MODEL's node once more, which uploads the new values."""

    name, refusal = "any_loader/changed and queued again", Flux.refusal

    def read_cache_key(self, side, connected):
        prompt = DynamicPrompt({"2": {"class_type": "DistorchRunOnCluster", "inputs": {connected: ["1", 0]}}})
        with mock.patch.dict(nodes.NODE_CLASS_MAPPINGS, side.pack.NODE_CLASS_MAPPINGS):
            return asyncio.run(execution.IsChangedCache("", prompt, None).get("2"))[0]

    def load(self, side):
        refused = super().load(side)
        if not side.is_remote:
            return refused
        model_key, vae_key = self.read_cache_key(side, "model"), self.read_cache_key(side, "vae")
        TestCase().assertRaisesRegex(Exception, ChangedLater.refusal, self.run, refused, lambda: None)
        assert self.read_cache_key(side, "model") == model_key + 1, "the refused MODEL stays in ComfyUI's cache"
        model = move(side, self.original)[0]
        assert (self.read_cache_key(side, "model"), self.read_cache_key(side, "vae")) == (model_key + 1, vae_key)
        return model


class ChangedInSteps(Flux):
    """A wrapper changes one element of a captured weight for each forward, and then restores it."""

    name, refusal = "any_loader/changed in steps", ChangedLater.refusal

    def load(self, side):
        model = FLUX.load(LOCAL)
        weight = model.model.diffusion_model.img_in.weight

        def wrapper(apply, args):
            weight.data[0, 1].mul_(2)
            out = apply(args["input"], args["timestep"], **args["c"])
            weight.data[0, 1].div_(2)
            return out

        model.set_model_unet_function_wrapper(wrapper)
        return move(side, model)[0]


class LocalControlNet(part_cases.ControlNet):
    """The ControlNet's weights join the MODEL's plan. The VAE that encodes its hint stays in ComfyUI."""

    name, stages = "any_loader/local ControlNet", 3

    def load(self, side):
        net = nodes.ControlNetLoader().load_controlnet("a.safetensors")[0]
        vae, self.places = vae_cases.FLUX.load(LOCAL), set()
        self.expected = {("net", side.is_remote), ("vae", False)}
        for name, layer in (("net", net.control_model.img_in), ("vae", vae.first_stage_model.encoder.conv_in)):
            layer.register_forward_hook(lambda _, __, out, name=name: self.note(name, out))
        return move(side, FLUX.load(LOCAL))[0], net, vae

    def note(self, name, out):
        self.places.add((name, type(out) is not torch.Tensor))

    def run(self, loaded, during):
        result = super().run(loaded, during)
        assert self.places == self.expected, f"on the cluster: {self.places}"
        return result


def classes() -> list[str]:
    return []


def cases() -> list[harness.Case]:
    models = [Captured(), FP8(False), FP8(True), Dtype(), Subclass(), ChangedLater(), QueuedAgain(), ChangedInSteps()]
    return [Pickle(), *models, FP8Encoder(), HookedEncoder(), LocalControlNet()]
