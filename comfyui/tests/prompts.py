# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Small prompts and node classes for the tests of sampling ahead."""

import types

from comfyui.prompts import planner
from comfyui.prompts.moves import Host
from comfyui.prompts.plan import Mode, NodeClass, WorkerKind


def pure(*outputs, **fields):
    return NodeClass(outputs, is_pure=True, is_for_guests=True, is_builtin=True, **fields)


CLASSES = {
    "DistorchLoadDiffusionModel": pure("MODEL"),
    "DistorchLoadCLIP": pure("CLIP"),
    "DistorchLoadVAE": pure("VAE"),
    "DistorchLoadControlNet": pure("CONTROL_NET"),
    "DistorchParallelSteps": pure("MODEL"),
    "UNETLoader": pure("MODEL"),
    "UNETLoaderDisTorch2MultiGPU": NodeClass(("MODEL",)),
    "UNet loader with Name (Image Saver)": NodeClass(("MODEL", "STRING")),
    "DiffusionModelLoaderKJ": NodeClass(("MODEL",)),
    "CLIPLoader": pure("CLIP"),
    "VAELoader": pure("VAE"),
    "ControlNetLoader": pure("CONTROL_NET"),
    "ModelPatchLoader": pure("MODEL_PATCH"),
    "ApplyPatch": pure("MODEL"),
    "LaterPatch": NodeClass(("MODEL",), is_for_confined_guests=True, is_builtin=True),
    "LoraLoader": pure("MODEL", "CLIP"),
    "CLIPTextEncode": pure("CONDITIONING"),
    "ControlNetApply": pure("CONDITIONING"),
    "PrimitiveBoolean": pure("BOOLEAN"),
    "PrimitiveInt": pure("INT"),
    "PreviewAny": pure("STRING", is_output=True),
    "TextGenerate": pure("STRING", needs_own_weights=True),
    "KSampler": pure("LATENT"),
    "VAEDecode": pure("IMAGE"),
    "VAEEncode": pure("LATENT"),
    "LoadImage": pure("IMAGE", may_change=True),
    "ComfySwitchNode": pure("COMFY_MATCHTYPE_V3", is_lazy=True),
    "OtherSwitch": NodeClass(("*",), is_lazy=True),
    "OtherStack": NodeClass(("MODEL", "CLIP")),
    "ShowingSampler": NodeClass(("LATENT",), is_output=True),
    "OtherCycler": NodeClass(("MODEL",), may_change=True),
    "OtherSeed": NodeClass(("INT",), may_change=True),
    "OtherLoader": NodeClass(("MODEL",)),
    "UnetLoaderGGUF": NodeClass(("MODEL",)),
    "UpscaleModelLoader": pure("UPSCALE_MODEL"),
    "ImageUpscaleWithModel": pure("IMAGE"),
    "OtherText": NodeClass(("STRING",), is_pure=True),
    "OtherWildcards": NodeClass(("STRING",)),
    "OtherPipe": NodeClass(("PIPE", "MODEL", "LATENT")),
    "OtherContext": NodeClass(("PIPE", "MODEL", "LATENT", "INT")),
    "OtherDetailer": NodeClass(("IMAGE",)),
    "AllowedDetailer": NodeClass(("IMAGE",), is_for_consenting_guests=True),
    "AllowedLoader": NodeClass(("DEPTHMODEL",), is_for_consenting_guests=True),
    "AllowedPose": NodeClass(("POSE",), is_for_consenting_guests=True),
    "SaveImage": NodeClass(("IMAGE",), is_builtin=True, is_output=True),
    "OtherLoop": NodeClass(("FLOW_CONTROL", "INT")),
    "SharkChainsampler_Beta": NodeClass(("LATENT",)),
    "OtherUpload": NodeClass(("LATENT",), may_be_listed=True),
    "OtherVideo": pure("IMAGE", "AUDIO", local_sockets=(1,), is_pure_for=lambda value: "batch" not in value["inputs"]),
    "AudioEncoderLoader": pure("AUDIO_ENCODER"),
    "AudioEncoderEncode": pure("AUDIO_ENCODER_OUTPUT"),
    "CLIPVisionEncode": pure("CLIP_VISION_OUTPUT"),
    "GLIGENLoader": pure("GLIGEN"),
    "GLIGENTextBoxApply": pure("CONDITIONING"),
    "unCLIPCheckpointLoader": pure("MODEL", "CLIP", "VAE", "CLIP_VISION"),
    "ImageOnlyCheckpointLoader": pure("MODEL", "CLIP_VISION", "VAE"),
    "Service": NodeClass(("IMAGE",), obstacle="calls a web service"),
    "Save": NodeClass((), is_output=True),
}
# A file whose name begins with "large" is too large for a child. One that begins with "absent" does not exist.
CATALOG = types.SimpleNamespace(
    classify=CLASSES.__getitem__,
    describe_host=Host,
    measure_models=lambda value: sum(
        2 << 30 if v.startswith("large") else 1 << 20
        for v in value["inputs"].values()
        if str(v).endswith((".safetensors", ".ckpt", ".gguf", ".pth")) and not v.startswith("absent")
    ),
)


def node(class_type, **inputs):
    return {"class_type": class_type, "inputs": inputs}


def sampler(**changes):
    return node("KSampler", **{"model": ["model", 0], "positive": ["text", 0], "seed": 1, "steps": 4, **changes})


def prompt(**changes):
    """Returns a prompt with the pack's loaders."""
    return {
        "model": node("DistorchLoadDiffusionModel", model="flux"),
        "clip": node("DistorchLoadCLIP"),
        "vae": node("DistorchLoadVAE"),
        "text": node("CLIPTextEncode", clip=["clip", 0], text="a lighthouse"),
        "sampler": sampler(),
        "decode": node("VAEDecode", samples=["sampler", 0], vae=["vae", 0]),
        "save": node("Save", images=["decode", 0]),
        **changes,
    }


def unchanged(**changes):
    """Returns a prompt with ComfyUI's loaders."""
    loaders = {
        "model": node("UNETLoader", unet_name="large.safetensors", weight_dtype="default"),
        "clip": node("CLIPLoader", clip_name="large_t5.safetensors", type="flux"),
        "vae": node("VAELoader", vae_name="ae.safetensors"),
    }
    return prompt(**{**loaders, **changes})


def make_node_classes(*prompts):
    """Returns ComfyUI's NODE_CLASS_MAPPINGS for prompts. A lazy node asks only for the input that "choice" names."""
    values = [value for nodes in prompts for value in nodes.values()]
    classes = {}
    for name, kind in CLASSES.items():
        inputs = [key for value in values if value["class_type"] == name for key in value["inputs"]]
        declared = {"required": {key: ("*", {"lazy": key != "choice"}) for key in inputs}}
        classes[name] = type(name, (), {"INPUT_TYPES": staticmethod(declared.copy)})
        if kind.is_lazy:
            classes[name].check_lazy_status = lambda self, choice, **others: [choice]
    return classes


def plan_of(nodes, mode=Mode.OTHER_PCS):
    return planner.make_plan(nodes, {"save", "show"} & set(nodes), CATALOG, mode)


def refuse_guest(plan, worker=WorkerKind.CONSENTING):
    """Returns the text of the refusal of a guest's job, or "" if it has one."""
    return "" if plan.find_job(worker) else str(plan.jobs[worker])


def plan(**changes):
    return plan_of(prompt(**changes), Mode.EXPLICIT)
