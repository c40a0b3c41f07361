# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Upscalers, ControlNets, model patches, a whole checkpoint, and the example workflow that has all on the cluster."""

import asyncio
import contextlib
import json
import pathlib
from unittest import mock

import comfy.ldm.flux.controlnet
import comfy.ops
import comfy.sample
import comfy.sd1_clip
import comfy.utils
import diffusion_cases
import encoder_cases
import execution
import folder_paths
import harness
import nodes
import numpy
import PIL.Image
import small
import spandrel.architectures.Compact
import spandrel.architectures.ESRGAN
import spandrel.architectures.SwinIR
import torch
import vae_cases
from encoder_cases import WIDTH
from harness import noise

EXAMPLE = pathlib.Path(__file__).parents[3] / "example_workflows" / "api" / "distorch_all_on_cluster.json"


def find_model(cls: str, **settings) -> diffusion_cases.Model:
    model = next(m for m in diffusion_cases.MODELS if m.cls == cls)
    if not settings:
        return model
    return diffusion_cases.Model(cls, {**model.settings, **settings}, model.latent, model.text, model.conds)


def sample(model, positive, shape, during):
    x = noise(2, *shape)
    return comfy.sample.sample(
        model, x, 3, 1.0, "euler", "simple", positive, positive, torch.zeros_like(x), disable_pbar=True,
        callback=lambda step, *_: during() if step == 1 else None,
    )  # fmt: skip


class Combined(small.Part):
    """A case that is made of other cases' models."""

    members: tuple = ()

    def write(self, folder):
        for member in self.members:
            member.write(folder)

    @contextlib.contextmanager
    def shrink(self):
        with contextlib.ExitStack() as stack:
            for context in (super().shrink(), *(member.shrink() for member in self.members)):
                stack.enter_context(context)
            yield


class Upscaler(small.Part):
    def __init__(self, name: str, build, file: str = "a.safetensors"):
        self.name, self.build, self.file, self.stages = f"upscale_model/{name}", build, file, 1

    def write(self, folder):
        """Agents do not read .pth files, so ComfyUI uploads the weights of one."""
        path = folder / "upscale_models" / self.file
        harness.save(path, self.build().state_dict())
        if path.suffix == ".pth":
            torch.save({"params_ema": harness.randomise(self.build().state_dict()), "params": {}}, path)

    def load(self, side):
        return side.node("UpscaleModelLoader", "DistorchLoadUpscaleModel", model_name=self.file)[0]

    def run(self, upscaler, during):
        during()
        return small.run_node("ImageUpscaleWithModel", upscale_model=upscaler, image=small.image(2, 16, 20))


class Checkpoint(Combined):
    name, stages = "checkpoint/SD15", 1  # its three deployments would evict each other if memory forced a cut
    members = (find_model("SD15", context_dim=WIDTH), vae_cases.SD)
    packages, limits = encoder_cases.PACKAGES, encoder_cases.LIMITS

    def write(self, folder):
        super().write(folder)
        files = {"model.diffusion_model.": "diffusion_models/SD15", "first_stage_model.": "vae/a"}
        parts = {p: comfy.utils.load_torch_file(f"{folder}/{name}.safetensors") for p, name in files.items()}
        with self.shrink():
            parts["cond_stage_model.transformer."] = comfy.sd1_clip.SDClipModel().transformer.state_dict()
        weights = {prefix + name: t for prefix, part in parts.items() for name, t in part.items()}
        harness.save(folder / "checkpoints" / "a.safetensors", weights)

    def load(self, side):
        return side.node("CheckpointLoaderSimple", "DistorchLoadCheckpoint", ckpt_name="a.safetensors")

    def run(self, loaded, during):
        model, clip, vae = loaded
        torch.manual_seed(0)
        with encoder_cases.folding_tokens():
            text = encoder_cases.encode(clip, "a red circle")
        return vae_cases.run_batch(vae, vae.decode, sample(model, text, (4, 8, 8), during))


class MusicFlashEncoder(Combined):
    """Only a checkpoint has this encoder. It always generates the song's codes."""

    name, refusal = "checkpoint/AceMusicFlash", encoder_cases.Generation.refusal
    members = (find_model("AceMusicFlash"),)
    BLOCKS = dict(hidden_size=256, intermediate_size=16, num_attention_heads=1, num_key_value_heads=1)
    BLOCKS.update(linear_num_key_heads=1, linear_num_value_heads=1, linear_key_head_dim=16, linear_value_head_dim=16)

    @contextlib.contextmanager
    def shrink(self):
        def narrow(**fields):
            return comfy.text_encoders.qwen35.Qwen35Config(**{**fields, **self.BLOCKS, "vocab_size": 999})

        sizes = {"Qwen35Config": narrow, "MUSIC_START": 64, "VOCAB": 999, "STOPS": (62, 63), 2048: 256, 24576: 256}
        with super().shrink(), small.rewriting("comfy.text_encoders.ace_music_flash", sizes):
            yield

    def write(self, folder):
        super().write(folder)
        model = comfy.utils.load_torch_file(f"{folder}/diffusion_models/AceMusicFlash.safetensors")
        with self.shrink():
            options = {"custom_operations": comfy.ops.manual_cast}
            encoder = comfy.text_encoders.ace_music_flash.AceMusicFlashTextEncoder(model_options=options).state_dict()
        for kind in ("lm", "dit"):
            encoder[f"ace_{kind}_tokenizer_json"] = encoder_cases.build_tokenisers()["tokenizer_json"]
        parts = {"model.diffusion_model.": model, "text_encoders.": encoder}
        weights = {prefix + name: t for prefix, part in parts.items() for name, t in part.items()}
        harness.save(folder / "checkpoints" / "a.safetensors", weights)

    load = Checkpoint.load

    def run(self, loaded, during):
        return encoder_cases.encode(loaded[1], "a song", duration=0.2, plan="bpm: 90", use_abc=False)


class FluxControlNet(harness.Case):
    """A file with the names of Diffusers, whose q, k and v the loader joins."""

    def __init__(self, flux: diffusion_cases.Model):
        self.settings = {**flux.settings, "depth": 3, "depth_single_blocks": 3, "guidance_embed": False}

    @contextlib.contextmanager
    def shrink(self):
        cls = comfy.ldm.flux.controlnet.ControlNetFlux
        init = cls.__init__
        with mock.patch.object(cls, "__init__", lambda net, **kwargs: init(net, **{**kwargs, **self.settings})):
            yield

    def write(self, folder):
        with self.shrink():
            net = comfy.ldm.flux.controlnet.ControlNetFlux(latent_input=True, operations=comfy.ops.disable_weight_init)
        own = net.state_dict()
        weights = {name: t for name, t in own.items() if name.startswith("controlnet_")}
        for name, place in comfy.utils.flux_to_diffusers(self.settings).items():
            key, part = (place, None) if isinstance(place, str) else place[:2]
            if key in own:
                weights[name] = own[key].narrow(*part) if part else own[key]
        harness.save(folder / "controlnet" / "a.safetensors", weights)


FLUX = find_model("FluxSchnell", context_in_dim=WIDTH)


class ControlNet(Combined):
    """Beside a local MODEL, a ControlNet has a deployment of its own."""

    name, stages = "controlnet/Flux:local MODEL", 2
    members = (FLUX, FluxControlNet(FLUX), vae_cases.FLUX)

    def load(self, side):
        net = side.node("ControlNetLoader", "DistorchLoadControlNet", control_net_name="a.safetensors")[0]
        return FLUX.load(harness.Side()), net, vae_cases.FLUX.load(harness.Side())

    def run(self, loaded, during):
        model, net, vae = loaded
        torch.manual_seed(0)
        text = [[noise(1, 7, WIDTH), {"pooled_output": noise(1, 32)}]]
        positive = nodes.ControlNetApplyAdvanced().apply_controlnet(
            text, text, net, small.image(1, 64, 48), 0.6, 0, 1, vae
        )[0]
        return sample(model, positive, (16, 8, 6), during)


class ModelPatch(Combined):
    """The patch has more blocks than one request for a deployment has graphs."""

    BLOCKS = 10
    members = (find_model("QwenImage", num_layers=BLOCKS), vae_cases.WAN)

    def __init__(self, has_local_model: bool):
        self.name = "model_patch/QwenImage" + (":local MODEL" if has_local_model else "")
        self.has_local_model, self.stages = has_local_model, 1 if has_local_model else 3

    @contextlib.contextmanager
    def shrink(self):
        small.load_extra_nodes()
        self.packages = (nodes.NODE_CLASS_MAPPINGS["ModelPatchLoader"].__module__,)
        self.limits = {"dim": 64, "num_layers": self.BLOCKS}
        with super().shrink():
            yield

    def write(self, folder):
        super().write(folder)
        with self.shrink():
            cls = nodes.NODE_CLASS_MAPPINGS["ModelPatchLoader"].load_model_patch.__globals__[
                "QwenImageBlockWiseControlNet"
            ]
            harness.save(folder / "model_patches" / "a.safetensors", cls(operations=comfy.ops.manual_cast).state_dict())

    def load(self, side):
        patch = side.node("ModelPatchLoader", "DistorchLoadModelPatch", name="a.safetensors")[0]
        return (
            self.members[0].load(harness.Side() if self.has_local_model else side),
            patch,
            vae_cases.WAN.load(harness.Side()),
        )

    def run(self, loaded, during):
        model, patch, vae = loaded
        torch.manual_seed(0)
        inputs = {"model_patch": patch, "vae": vae, "image": small.image(1, 64, 48), "strength": 0.7}
        model = small.run_node("QwenImageDiffsynthControlnet", model=model, **inputs)
        return sample(model, [[noise(1, 7, 48), {}]], (16, 1, 8, 6), during)


class Example(Combined):
    """ComfyUI validates and executes the example workflow. The local side gets the same prompt with stock loaders."""

    name, stages = "workflow/distorch_all_on_cluster", 1
    members = (FLUX, FluxControlNet(FLUX), vae_cases.FLUX, encoder_cases.TextEncoder("flux", "CLIP_L", "T5_XXL"))
    SMALL = {
        "model": FLUX.file, "clip_name1": "CLIP_L.safetensors", "clip_name2": "T5_XXL.safetensors",
        "vae_name": "a.safetensors", "control_net_name": "a.safetensors", "width": 64, "height": 48, "steps": 3,
        "precision": "exact",
    }  # fmt: skip
    STOCK = {
        "DistorchLoadDiffusionModel": "UNETLoader", "DistorchLoadCLIP": "DualCLIPLoader",
        "DistorchLoadVAE": "VAELoader", "DistorchLoadControlNet": "ControlNetLoader",
    }  # fmt: skip

    def load(self, side):
        inputs = pathlib.Path(folder_paths.get_input_directory())
        inputs.mkdir(exist_ok=True)
        PIL.Image.fromarray((small.image(48, 64) * 255).byte().numpy()).save(inputs / "example.png")
        prompt = json.loads(EXAMPLE.read_text(encoding="utf-8"))
        for node in prompt.values():
            node["inputs"].update(
                {k: v for k, v in self.SMALL.items() if not isinstance(node["inputs"].get(k, []), list)}
            )
            if node["class_type"] == "DistorchLoadDiffusionModel":
                node["inputs"]["dtype"] = "f32"
            if not side.is_remote and node["class_type"] in self.STOCK:
                node["class_type"] = self.STOCK[node["class_type"]]
                node["inputs"].update(unet_name=FLUX.file, weight_dtype="default")
        if side.is_remote:
            nodes.NODE_CLASS_MAPPINGS.update(side.pack.NODE_CLASS_MAPPINGS)
        return prompt

    def run(self, prompt, during):
        during()
        torch.manual_seed(0)
        is_valid, error, outputs, details = asyncio.run(execution.validate_prompt("example", prompt, None))
        assert is_valid, (error, details)
        executor = execution.PromptExecutor(mock.Mock(client_id=None), cache_args={"ram": 0, "ram_inactive": 0})
        executor.execute(json.loads(json.dumps(prompt)), "example", {}, outputs)
        assert executor.success, executor.status_messages[-1][1]["exception_message"]
        (saved,) = executor.history_result["outputs"][outputs[0]]["images"]
        with PIL.Image.open(pathlib.Path(folder_paths.get_output_directory(), saved["filename"])) as image:
            return torch.tensor(numpy.array(image))


def classes():
    return []  # ComfyUI chooses these models in code, and has no list of them


def cases():
    architectures = spandrel.architectures
    swin = {"img_size": 16, "embed_dim": 12, "depths": [2, 2], "num_heads": [2, 2], "window_size": 8, "upscale": 2}
    return [
        Upscaler("ESRGAN", lambda: architectures.ESRGAN.ESRGAN(num_filters=8, num_blocks=6, scale=2)),
        Upscaler("SwinIR", lambda: architectures.SwinIR.SwinIR(**swin, upsampler="pixelshuffle")),
        Upscaler("Compact:uploaded", lambda: architectures.Compact.Compact(num_feat=24, num_conv=6), "a.pth"),
        Checkpoint(),
        MusicFlashEncoder(),
        ControlNet(),
        ModelPatch(False),
        ModelPatch(True),
        Example(),
    ]
