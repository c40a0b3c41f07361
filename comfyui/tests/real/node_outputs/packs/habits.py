# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Nodes with the habits of community packs: own models, impure results, side effects, and changes in place."""

import asyncio
import collections
import logging
import os
import random
import sys
import time
import urllib.request

import comfy.model_management
import comfy.samplers
import folder_paths
import nodes
import numpy
import torch
from comfy_execution.graph_utils import GraphBuilder

NODE_CLASS_MAPPINGS = {}
RANDOM = -1  # These two values of the input "choice" make a node impure.
BY_PROCESS = -2
DIFFERING_SHARE = 0.15
STOCK_GUIDANCE = comfy.samplers.cfg_function

# The tests read these in ComfyUI. As variables, they would keep each node that writes them out of the child.
notes = logging.getLogger("habits")
notes.choices = {}  # The latest one of each impure class.
notes.counts = collections.Counter()


def is_child():
    return bool(os.environ.get("DISTORCH_LOOKAHEAD_CHILD"))


def node(*outputs, **members):
    """Registers a function as a node class. Its annotations are the types of its inputs."""

    def register(function):
        inputs = {name: (kind, {"multiline": name == "text"}) for name, kind in function.__annotations__.items()}
        members.update(RETURN_TYPES=outputs, FUNCTION="run", run=staticmethod(function))
        members.update(INPUT_TYPES=classmethod(lambda _: {"required": inputs}), __module__=__name__)
        NODE_CLASS_MAPPINGS[function.__name__] = type(function.__name__, (), members)
        return function

    return register


ANY, CLIP, CONDITIONING, FLOAT, IMAGE, INT = "*", "CLIP", "CONDITIONING", "FLOAT", "IMAGE", "INT"
FLOW_CONTROL = "FLOW_CONTROL"
LATENT, MODEL, OWN_MODEL, STRING, VAE = "LATENT", "MODEL", "OWN_MODEL", "STRING", "VAE"


def choose(name, choice, seed=0):
    """Returns 0 or 1. A test repeats ComfyUI's choice by passing it. With RANDOM, some seeds differ in a child."""
    notes.counts[name] += 1
    rng = random.Random(f"{name} {seed}")
    differs = rng.random() < DIFFERING_SHARE
    notes.counts[f"differences of {seed}"] += differs and choice == RANDOM
    notes.choices[name] = {RANDOM: rng.randrange(2) ^ (differs and is_child()), BY_PROCESS: int(is_child())}.get(
        choice, choice
    )
    return notes.choices[name]


@node(OUTPUT_NODE=True)
def Keep(value: ANY, name: STRING):
    tensor = value["samples"] if isinstance(value, dict) else torch.as_tensor(value)
    numpy.save(os.path.join(folder_paths.get_output_directory(), name), tensor.float().cpu().numpy())
    return {"ui": {"choices": [dict(notes.choices)], "counts": [dict(notes.counts)]}}


@node(LATENT)
async def AwaitService(latent: LATENT, seed: INT):
    """Lets other prompts run meanwhile, as the node of a web service does."""
    notes.counts["waiting"] += 1
    notes.counts["most waiting"] = max(notes.counts["most waiting"], notes.counts["waiting"])
    await asyncio.sleep(0.3)
    notes.counts["waiting"] -= 1
    return (latent,)


@node(LATENT)
def HangInChild(latent: LATENT):
    while is_child():
        comfy.model_management.throw_exception_if_processing_interrupted()
        time.sleep(0.05)
    return (latent,)


@node(CONDITIONING)
def SeededText(width: INT, seed: INT):
    rows = torch.randn(1, 7, width, generator=torch.Generator().manual_seed(seed))
    return ([[rows, {"pooled_output": rows[:, 0, :64].clone()}]],)


@node("WANVIDEOTEXTEMBEDS")
def WrapperText():
    """Its values are exact, because two PCs without GPUs both run it, and may round normal draws differently."""
    drawn = torch.randint(-128, 128, (7, 4096), generator=torch.Generator().manual_seed(1))
    rows = (drawn / 64).to(comfy.model_management.get_torch_device())
    return ({"prompt_embeds": [rows], "negative_prompt_embeds": [-rows]},)


class FixedFace:
    """Stands for a detector of the Impact Pack."""

    def __init__(self, count):
        self.count = count

    def setAux(self, _):
        pass

    def detect(self, image, *args, **kwargs):
        mask = numpy.pad(numpy.ones((24, 24), numpy.float32), 12)
        face = sys.modules["impact.core"].SEG(None, mask, 1.0, [8, 8, 56, 56], [20, 20, 44, 44], "face", None)
        return tuple(image.shape[1:3]), [face] * self.count


@node("BBOX_DETECTOR")
def FaceDetector(count: INT):
    return (FixedFace(count),)


# The following nodes have their own type of model.


@node(OWN_MODEL)
def LoadOwnModel(choice: INT):
    model = torch.nn.Conv2d(3, 3, 3, padding=1, bias=False)
    model.weight.copy_(torch.randn(3, 3, 3, 3, generator=torch.Generator().manual_seed(choose("LoadOwnModel", choice))))
    return (model,)


@node(IMAGE)
def Restore(model: OWN_MODEL, image: IMAGE):
    device = comfy.model_management.get_torch_device()
    pixels = image.to(device).movedim(-1, 1)
    for _ in range(20):
        pixels = 0.99 * pixels + 0.002 * torch.nn.functional.conv2d(pixels, model.weight.to(device), padding=1)
    return (pixels.movedim(1, -1).cpu(),)


@node(IMAGE)
def OwnSampler(model: OWN_MODEL, seed: INT, seconds: FLOAT):
    """Has no progress bar. Like a wrapper, it resets the peak of the GPU's memory at its end."""
    time.sleep(seconds)
    result = Restore(model, torch.rand(1, 32, 32, 3, generator=torch.Generator().manual_seed(seed)))
    torch.cuda.reset_peak_memory_stats()
    return result


@node(IMAGE)
def Interpolate(ckpt_name: STRING, image: IMAGE, seconds: FLOAT):
    """Loads its model itself, and reads a file that no input names."""
    time.sleep(seconds)
    return Restore(LoadOwnModel(len(ReadWildcard(0)[0]))[0], image)


@node(IMAGE)
def DownloadAndRestore(model_name: STRING, image: IMAGE):
    """model_name is the address of this ComfyUI."""
    urllib.request.build_opener(urllib.request.ProxyHandler({})).open(model_name).close()
    notes.counts["downloads"] += 1
    return Restore(LoadOwnModel(0)[0], image)


@node(STRING)
def Caption(model: OWN_MODEL, image: IMAGE):
    return (f"a fox of size {Restore(model, image)[0].mean():.1f}",)


@node(MODEL)
def Adapt(model: MODEL, encoder: OWN_MODEL, image: IMAGE, weight: FLOAT):
    """Encodes an image on the GPU and returns a patched model, as an IPAdapter does."""
    notes.counts["adapters"] += 1
    shift = weight * Restore(encoder, image)[0].mean().to(comfy.model_management.get_torch_device())
    patched = model.clone()
    patched.set_model_sampler_post_cfg_function(lambda arguments: arguments["denoised"] + shift)
    return (patched,)


# The following nodes are cheap, and may be impure.


@node(MODEL, CLIP, VAE)
def PickCheckpoint(choice: INT):
    return nodes.CheckpointLoaderSimple().load_checkpoint(
        ("xl", "other")[choose("PickCheckpoint", choice)] + ".safetensors"
    )


@node(MODEL)
def PickLora(model: MODEL, choice: INT, seed: INT):
    name = ("xl_lora", "xl_dora")[choose("PickLora", choice, seed)]
    return nodes.LoraLoaderModelOnly().load_lora_model_only(model, f"{name}.safetensors", 1.0)


@node(MODEL)
def PickScale(model: MODEL, choice: INT, seed: INT):
    scale = 1 + 0.01 * choose("PickScale", choice, seed)
    patched = model.clone()
    patched.set_model_sampler_post_cfg_function(lambda arguments: scale * arguments["denoised"])
    return (patched,)


@node(MODEL)
def PickPadding(model: MODEL, choice: INT, seed: INT):
    """Changes the cached model for later prompts too, as the packs for seamless tiles do."""
    mode = ("circular", "reflect")[choose("PickPadding", choice, seed)]
    for module in model.model.modules():
        if isinstance(module, torch.nn.Conv2d):
            module.padding_mode = mode
    return (model,)


@node(STRING)
def PickFormula(choice: INT):
    """Replaces one of ComfyUI's functions, or restores it for the choice 0."""
    scale = 1 + 0.01 * choose("PickFormula", choice)
    comfy.samplers.cfg_function = (
        STOCK_GUIDANCE if scale == 1 else lambda *args, **kwargs: scale * STOCK_GUIDANCE(*args, **kwargs)
    )
    return ("a fox",)


@node("GUIDER")
def PickCFG(model: MODEL, positive: CONDITIONING, negative: CONDITIONING, choice: INT, seed: INT):
    guider = comfy.samplers.CFGGuider(model)
    guider.set_conds(positive, negative)
    guider.set_cfg(3.0 + choose("PickCFG", choice, seed))
    return (guider,)


@node(STRING)
def PickWord(text: STRING, choice: INT, seed: INT):
    return (f"{text} {('red', 'blue')[choose('PickWord', choice, seed)]}",)


@node(STRING, IS_CHANGED=staticmethod(lambda **_: float("nan")))
def ChangingWord(kind: STRING):
    """Returns another text in each run. kind is "counter", "clock" or "random"."""
    notes.counts[kind] += 1
    notes.choices["word"] = str(
        {"counter": notes.counts[kind], "clock": time.time_ns(), "random": random.random()}[kind]
    )
    return (notes.choices["word"],)


@node(IMAGE)
def PickPixel(image: IMAGE, choice: INT, seed: INT):
    changed = image.clone()
    changed[0, 3, 5, 1] = choose("PickPixel", choice, seed)
    return (changed,)


@node(STRING)
def ReadWildcard(seed: INT):
    with open(os.path.join(folder_paths.get_input_directory(), "wildcard.txt"), encoding="utf-8") as file:
        return (file.read(),)


@node(IMAGE)
def AddGrain(image: IMAGE):
    """Continues the generator that the sampler has seeded."""
    return (image + 0.1 * torch.randn(image.shape),)


@node(MODEL)
def PassModel(model: MODEL):
    return (model,)


@node(MODEL)
def Momentum(model: MODEL):
    """Its patch keeps state from one sampling to the next."""
    state = {"calls": 0}

    def scale(arguments):
        state["calls"] += 1
        return (1 + 0.01 * state["calls"]) * arguments["denoised"]

    patched = model.clone()
    patched.set_model_sampler_post_cfg_function(scale)
    return (patched,)


@node(MODEL)
def ScaleLatents(model: MODEL, scale: FLOAT):
    """Changes a model in a way that no snapshot shows."""
    model.model.latent_format = type(model.model.latent_format)()
    model.model.latent_format.scale_factor *= scale
    notes.counts["patches"] += 1
    return (model,)


@node(MODEL)
def RaiseEpsilon(model: MODEL, seed: INT):
    """Each run adds to the change of the earlier ones."""
    model.model.diffusion_model.out[0].eps += 0.1
    return (model,)


@node(MODEL)
def ScaleWeights(model: MODEL, seed: INT):
    for layer in model.model.diffusion_model.out:
        if getattr(layer, "weight", None) is not None:
            layer.weight = torch.nn.Parameter(1.1 * layer.weight)
            layer.bias = torch.nn.Parameter(1.1 * layer.bias)
    return (model,)


# The following nodes wait instead of computing, for speed.py.


@node(MODEL)
def SlowSteps(model: MODEL, seconds: FLOAT):
    patched = model.clone()
    patched.set_model_sampler_post_cfg_function(lambda arguments: time.sleep(seconds) or arguments["denoised"])
    return (patched,)


@node(IMAGE)
def MakeFrames(model: OWN_MODEL, image: IMAGE, frames: INT, side: INT, seconds: FLOAT):
    time.sleep(seconds)
    return (torch.full((frames, side, side, 3), Restore(model, image[:1, :8, :8])[0].mean()),)


# The following nodes sample.


def sample(model, positive, negative, latent, seed):
    return nodes.common_ksampler(
        model, seed, 2, 3.0, "euler_ancestral", "simple", positive, negative, latent, denoise=0.8
    )[0]


@node(IMAGE, MODEL)
def Detail(model: MODEL, positive: CONDITIONING, negative: CONDITIONING, image: IMAGE, vae: VAE, seed: INT):
    return vae.decode(sample(model, positive, negative, {"samples": vae.encode(image)}, seed)["samples"]), model


@node(LATENT)
def ChainSampler(model: MODEL, positive: CONDITIONING, negative: CONDITIONING, latent_image: LATENT, seed: INT):
    return ({**sample(model, positive, negative, latent_image, seed), "chain": (model.clone(), positive, negative)},)


@node(LATENT)
def ContinueChain(samples: LATENT, seed: INT):
    return (sample(*samples["chain"], samples, seed),)


@node(LATENT)
def CarelessSampler(model: MODEL, positive: CONDITIONING, negative: CONDITIONING, latent_image: LATENT, seed: INT):
    """Changes its inputs instead of copies."""
    model.set_model_sampler_post_cfg_function(lambda arguments: 1.1 * arguments["denoised"])
    return (sample(model, positive, negative, latent_image, seed),)


@node(LATENT)
def ScalingSampler(model: MODEL, positive: CONDITIONING, negative: CONDITIONING, latent_image: LATENT, seed: INT):
    positive[0][0] *= 1.5
    return (sample(model, positive, negative, latent_image, seed),)


@node(LATENT)
def SavingSampler(model: MODEL, positive: CONDITIONING, negative: CONDITIONING, latent_image: LATENT, seed: INT):
    with open(os.path.join(folder_paths.get_output_directory(), "diary.txt"), "a", encoding="utf-8") as file:
        file.write(f"{seed}\n")
    return (sample(model, positive, negative, latent_image, seed),)


@node(LATENT)
def ShowingSampler(model: MODEL, positive: CONDITIONING, negative: CONDITIONING, latent_image: LATENT, seed: INT):
    latent = sample(model, positive, negative, latent_image, seed)
    preview = nodes.PreviewImage().save_images(latent["samples"][:, :3].movedim(1, -1))["ui"]
    return {"ui": {"previews": preview["images"], "text": ["sampled"]}, "result": (latent,)}


@node(LATENT)
def TilingSampler(model: MODEL, positive: CONDITIONING, negative: CONDITIONING, latent_image: LATENT, seed: INT):
    latent = sample(model, positive, negative, latent_image, seed)
    PickPadding(model, 0, seed)
    return (latent,)


@node(FLOW_CONTROL, LATENT)
def BeginLoop(samples: LATENT):
    return None, samples


@node(LATENT)
def CloseLoop(flow: FLOW_CONTROL, model: MODEL, positive: CONDITIONING, negative: CONDITIONING, samples: LATENT):
    return ExpandingSampler(model, positive, negative, samples, 1)


@node(LATENT)
def ExpandingSampler(model: MODEL, positive: CONDITIONING, negative: CONDITIONING, latent_image: LATENT, seed: INT):
    """Expands into another sampler, as each round of a loop does."""
    notes.counts["expansions"] += 1
    graph = GraphBuilder()
    inputs = {"model": model, "positive": positive, "negative": negative, "latent_image": latent_image, "seed": seed}
    return {"result": (graph.node("ChainSampler", **inputs).out(0),), "expand": graph.finalize()}


@node(IMAGE)
def CountLoads(model: MODEL, image: IMAGE):
    """Returns how many models this process has passed to this node, and how often ScaleLatents has run."""
    if "_number" not in vars(model.model):
        notes.counts["loads"] += 1
        model.model._number = notes.counts["loads"]
    return (
        torch.tensor(
            [model.model._number, notes.counts["patches"]], device=comfy.model_management.get_torch_device()
        ).cpu(),
    )
