# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: ComfyUI's own nodes, and its import of node packs. The VAE is one linear layer."""

import ctypes
import importlib.util
import json
import logging
import math
import os
import random
import sys
import types

import comfy.local_flux
import comfy.model_management
import comfy.samplers
import comfy.sd
import comfy.utils
import folder_paths
import latent_preview
import script
import torch
from PIL import Image, PngImagePlugin


class Node:
    """A subclass lists the type of each input in INPUTS, and computes in run."""

    FUNCTION = "run"
    INPUTS = {}
    HIDDEN = {}

    @classmethod
    def INPUT_TYPES(cls):
        required = {name: kind if isinstance(kind, tuple) else (kind,) for name, kind in cls.INPUTS.items()}
        return {"required": required, "hidden": cls.HIDDEN}


class CLIPLoader:
    TYPES = ["stable_diffusion", "sd3", "wan"]

    @classmethod
    def INPUT_TYPES(cls):
        return {"required": {"type": (cls.TYPES,)}}


class DualCLIPLoader(CLIPLoader):
    TYPES = ["sdxl", "sd3", "flux"]


class VAELoader(Node):
    FUNCTION = "load_vae"
    INPUTS = {"vae_name": "COMBO"}
    RETURN_TYPES = ("VAE",)

    def load_vae(self, vae_name):
        return (comfy.sd.VAE(comfy.utils.load_torch_file(folder_paths.get_full_path_or_raise("vae", vae_name))),)


class UNETLoader(Node):
    INPUTS = {"unet_name": "COMBO", "weight_dtype": "COMBO"}
    RETURN_TYPES = ("MODEL",)

    def run(self, unet_name, weight_dtype):
        path = folder_paths.get_full_path_or_raise("diffusion_models", unet_name)
        script.record("load", name=unet_name)
        return (comfy.local_flux.load(comfy.utils.load_torch_file(path)),)


class LoraLoaderModelOnly(Node):
    """Reads files whose tensors are named KEY.up and KEY.down, after the weight that they change."""

    INPUTS = {"model": "MODEL", "lora_name": "COMBO", "strength_model": "FLOAT"}
    RETURN_TYPES = ("MODEL",)

    def run(self, model, lora_name, strength_model):
        tensors = comfy.utils.load_torch_file(folder_paths.get_full_path_or_raise("loras", lora_name))
        patches = {}
        for key in sorted({name.rpartition(".")[0] for name in tensors}):
            weights = (tensors[f"{key}.up"], tensors[f"{key}.down"], None, None, None, None)
            patches[key] = types.SimpleNamespace(name="lora", weights=weights)
        patched = model.clone()
        patched.add_patches(patches, strength_model)
        return (patched,)


class ModelComputeDtype(Node):
    INPUTS = {"model": "MODEL", "dtype": "COMBO"}
    RETURN_TYPES = ("MODEL",)

    def run(self, model, dtype):
        patched = model.clone()
        patched.set_model_compute_dtype({"fp32": torch.float32, "bf16": torch.bfloat16}[dtype])
        return (patched,)


class SeededPatch(Node):
    """Adds a patch that holds a random generator, whose state no key covers. It leaves each step as it is."""

    INPUTS = {"model": "MODEL"}
    RETURN_TYPES = ("MODEL",)

    def run(self, model):
        generator = torch.Generator()
        patched = model.clone()
        patched.model_options["sampler_post_cfg_function"] = [lambda args: generator and args["denoised"]]
        return (patched,)


class LaterPatch(Node):
    """Stands for a class of a later release that does more than its schema shows: it opens a file in native code."""

    INPUTS = {"model": "MODEL"}
    RETURN_TYPES = ("MODEL",)

    @classmethod
    def INPUT_TYPES(cls):
        return {**super().INPUT_TYPES(), "optional": {"text": ("STRING",)}}

    def run(self, model, text=""):
        if text:
            descriptor = ctypes.CDLL(None).open(os.fsencode(text), os.O_RDONLY)
            script.record("opened", path=text, has_opened=descriptor >= 0)
            if descriptor >= 0:
                os.close(descriptor)
        return (model.clone(),)


class ShiftByEmbedding(Node):
    """Stands for a text encoder, which silently skips an embedding that is not in ComfyUI's folders."""

    INPUTS = {"model": "MODEL", "latent": "LATENT", "text": "STRING"}
    RETURN_TYPES = ("LATENT",)

    def run(self, model, latent, text):
        names = [text.removeprefix("embedding:").strip() + ending for ending in (".safetensors", ".pt")]
        paths = (os.path.join(folder, name) for folder in folder_paths.get_folder_paths("embeddings") for name in names)
        shift = sum(comfy.utils.load_torch_file(path)["emb_params"].sum() for path in filter(os.path.isfile, paths))
        return ({**latent, "samples": latent["samples"] + shift},)


class CLIPTextEncode(Node):
    INPUTS = {"clip": "CLIP", "text": "STRING"}
    RETURN_TYPES = ("CONDITIONING",)

    def run(self, clip, text):
        return (clip.encode_from_tokens_scheduled(clip.tokenize(text)),)


class FluxGuidance(Node):
    INPUTS = {"conditioning": "CONDITIONING", "guidance": "FLOAT"}
    RETURN_TYPES = ("CONDITIONING",)

    def run(self, conditioning, guidance):
        return ([[text, {**options, "guidance": guidance}] for text, options in conditioning],)


class EmptyImage(Node):
    INPUTS = {"width": "INT", "height": "INT"}
    RETURN_TYPES = ("IMAGE",)

    def run(self, width, height):
        return (torch.zeros(1, height, width, 3),)


class EmptySD3LatentImage(Node):
    INPUTS = {"width": "INT", "height": "INT", "batch_size": "INT"}
    RETURN_TYPES = ("LATENT",)

    def run(self, width, height, batch_size):
        return ({"samples": torch.zeros(batch_size, 16, height // 8, width // 8)},)


class LatentUpscaleBy(Node):
    INPUTS = {"samples": "LATENT", "scale_by": "FLOAT"}
    RETURN_TYPES = ("LATENT",)

    def run(self, samples, scale_by):
        return (
            {"samples": torch.nn.functional.interpolate(samples["samples"], scale_factor=scale_by, mode="bicubic")},
        )


class UpscaleModelLoader(Node):
    INPUTS = {"model_name": "COMBO"}
    RETURN_TYPES = ("UPSCALE_MODEL",)

    def run(self, model_name):
        model = torch.nn.Conv2d(3, 12, 1, device="meta")
        path = folder_paths.get_full_path_or_raise("upscale_models", model_name)
        model.load_state_dict(comfy.utils.load_torch_file(path), assign=True)
        if os.path.splitext(path)[0].endswith("_shuffle"):  # ComfyUI's ControlNets depend on their path like this.
            model.bias.data = -model.bias.data
        return (model,)


class ImageUpscaleWithModel(Node):
    INPUTS = {"upscale_model": "UPSCALE_MODEL", "image": "IMAGE"}
    RETURN_TYPES = ("IMAGE",)

    @classmethod
    def INPUT_TYPES(cls):
        return {**super().INPUT_TYPES(), "optional": {"gain": ("FLOAT",)}}

    def run(self, upscale_model, image, gain=1.0):
        script.record("upscale")
        image = gain * image
        return (torch.nn.functional.pixel_shuffle(upscale_model(image.movedim(-1, 1)), 2).movedim(1, -1),)


class KSampler(Node):
    """It always uses the schedule simple. It passes one of the test's gates before its first step."""

    INPUTS = {
        "model": "MODEL",
        "seed": "INT",
        "steps": "INT",
        "cfg": "FLOAT",
        "sampler_name": "COMBO",
        "scheduler": "COMBO",
        "positive": "CONDITIONING",
        "negative": "CONDITIONING",
        "latent_image": "LATENT",
        "denoise": "FLOAT",
    }
    RETURN_TYPES = ("LATENT",)

    def run(self, model, seed, steps, cfg, sampler_name, scheduler, positive, negative, latent_image, denoise):
        latent = latent_image["samples"]
        # The CPU stands for the GPU here, so only its size tells this draw from those of an ancestral sampler.
        noise = torch.randn(2, *latent.shape, generator=torch.Generator().manual_seed(seed))[0]
        times = torch.linspace(denoise, 0, steps + 1)
        shift = math.exp(model.model.model_sampling.shift)
        sigmas = shift * times / (1 + (shift - 1) * times)
        report = latent_preview.prepare_callback(model, steps)
        script.pass_gate(seed, 0)
        guider = comfy.samplers.CFGGuider(model)
        guider.inner_set_conds({"positive": positive, "negative": negative})
        guider.cfg = cfg
        samples = guider.sample(
            noise, latent, comfy.samplers.sampler_object(sampler_name), sigmas, None, report, seed=seed
        )
        return ({**latent_image, **make_latent(samples)},)


def make_latent(samples):
    """Stands for the functions around a model call that packs replace, such as comfy.sample.sample."""
    return {"samples": samples}


def make_mask(samples):
    """Stands for such a function that no node calls."""
    return samples


class SaveImage(Node):
    """Writes JSON with the fields values, prompt and extra_pnginfo."""

    INPUTS = {"images": "IMAGE", "filename_prefix": "STRING"}
    HIDDEN = {"prompt": "PROMPT", "extra_pnginfo": "EXTRA_PNGINFO"}
    RETURN_TYPES = ("IMAGE",)
    OUTPUT_NODE = True

    def run(self, images, filename_prefix, prompt, extra_pnginfo):
        output = folder_paths.get_output_directory()
        folder, name, counter, subfolder, _ = folder_paths.get_save_image_path(filename_prefix, output)
        filename = f"{name}_{counter:05}_.json"
        with open(os.path.join(folder, filename), "w", encoding="utf-8") as file:
            json.dump({"values": images.tolist(), "prompt": prompt, "extra_pnginfo": extra_pnginfo}, file)
        return {"ui": {"images": [{"filename": filename, "subfolder": subfolder}]}, "result": (images,)}


class SaveLatent(SaveImage):
    INPUTS = {"samples": "LATENT", "filename_prefix": "STRING"}
    RETURN_TYPES = ("LATENT",)

    def run(self, samples, **inputs):
        return {**super().run(samples["samples"], **inputs), "result": (samples,)}


class PreviewImage(Node):
    """Writes PNG files into the temp folder. As in ComfyUI, their names come from Python's global generator."""

    INPUTS = {"images": "IMAGE"}
    HIDDEN = SaveImage.HIDDEN
    RETURN_TYPES = ()
    OUTPUT_NODE = True

    def __init__(self):
        self.prefix = f"preview{random.choice(range(10**6))}"

    def run(self, images, prompt=None, extra_pnginfo=None):
        metadata = PngImagePlugin.PngInfo()
        for key, value in {**({"prompt": prompt} if prompt else {}), **(extra_pnginfo or {})}.items():
            metadata.add_text(key, json.dumps(value))
        entries = []
        for image in images:
            folder, name, counter, *_ = folder_paths.get_save_image_path(self.prefix, folder_paths.get_temp_directory())
            entries.append({"filename": f"{name}_{counter:05}_.png", "subfolder": "", "type": "temp"})
            levels = (255 * image).clip(0, 255).byte().numpy()
            Image.fromarray(levels).save(os.path.join(folder, entries[-1]["filename"]), pnginfo=metadata)
        return {"ui": {"images": entries}}


NODE_CLASS_MAPPINGS = {
    cls.__name__: cls
    for cls in (
        VAELoader,
        UNETLoader,
        LoraLoaderModelOnly,
        ModelComputeDtype,
        SeededPatch,
        LaterPatch,
        ShiftByEmbedding,
        CLIPTextEncode,
        FluxGuidance,
        EmptyImage,
        EmptySD3LatentImage,
        LatentUpscaleBy,
        UpscaleModelLoader,
        ImageUpscaleWithModel,
        KSampler,
        SaveImage,
        SaveLatent,
        PreviewImage,
    )
}


def interrupt_processing(value=True):
    comfy.model_management.interrupt_current_processing(value)


async def load_custom_node(module_path, ignore=(), module_parent="custom_nodes"):
    """Imports a pack, which is a folder or a file. Returns whether that has succeeded."""
    name = os.path.basename(module_path).removesuffix(".py")
    is_folder = os.path.isdir(module_path)
    module_name = module_path.replace(".", "_x_") if is_folder else name
    file = os.path.join(module_path, "__init__.py") if is_folder else module_path
    spec = importlib.util.spec_from_file_location(module_name, file)
    module = importlib.util.module_from_spec(spec)
    sys.modules[module_name] = module
    try:
        spec.loader.exec_module(module)
    except Exception:
        logging.exception("cannot import the pack %s", name)
        return False
    for class_name, cls in module.NODE_CLASS_MAPPINGS.items():
        if class_name not in ignore:
            cls.RELATIVE_PYTHON_MODULE = f"{module_parent}.{name}"
            NODE_CLASS_MAPPINGS[class_name] = cls
    return True


async def init_extra_nodes(init_custom_nodes=True, init_api_nodes=True):
    from comfy.cli_args import args

    own_classes = set(NODE_CLASS_MAPPINGS)
    for folder in folder_paths.get_folder_paths("custom_nodes") if init_custom_nodes else ():
        for name in sorted(set(os.listdir(folder)) - {"__pycache__"}):
            if not args.disable_all_custom_nodes or name in args.whitelist_custom_nodes:
                await load_custom_node(os.path.join(folder, name), own_classes)
