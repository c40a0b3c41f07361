# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Nodes with the habits of other packs. None of them knows about distorch."""

import collections
import os
import random
import urllib.request

import folder_paths
import nodes
import torch

NODE_CLASS_MAPPINGS = {}
CLIP, CONDITIONING, FLOAT, IMAGE, INT, LATENT, MODEL, SIGMAS, STRING = (
    "CLIP",
    "CONDITIONING",
    "FLOAT",
    "IMAGE",
    "INT",
    "LATENT",
    "MODEL",
    "SIGMAS",
    "STRING",
)
COUNTS = collections.Counter()


def node(*outputs, **members):
    """Registers a function as a node. Its annotations are the types of its inputs."""

    def register(function):
        inputs = {"required": {name: (kind, {}) for name, kind in function.__annotations__.items()}}
        usual = {
            "RETURN_TYPES": outputs,
            "FUNCTION": "run",
            "run": staticmethod(function),
            "INPUT_TYPES": classmethod(lambda _: inputs),
        }
        NODE_CLASS_MAPPINGS[function.__name__] = type(function.__name__, (), {**usual, **members})

    return register


def output_path(name):
    return os.path.join(folder_paths.get_output_directory(), name)


@node("INT")
def HabitSeed(seed: INT):
    return {"ui": {"text": [str(seed)]}, "result": (seed,)}


@node("MODEL", "CLIP")
def HabitLoraStack(model: MODEL, clip: CLIP, strength: FLOAT):
    return nodes.LoraLoader().load_lora(model, None, "kohya.safetensors", strength, 0)[0], clip.clone() if hasattr(
        clip, "clone"
    ) else clip


@node("MODEL")
def HabitCountedModel(model: MODEL, seed: INT, counter: STRING):
    """Counts on the path of the MODEL, where a second run with ComfyUI's loader would skip a number."""
    COUNTS[counter] += 1
    return (nodes.LoraLoader().load_lora(model, None, "kohya.safetensors", COUNTS[counter] / 8, 0)[0],)


@node("LATENT")
def HabitDetailer(model: MODEL, text: CONDITIONING, latent: LATENT, log: STRING):
    if log:
        with open(output_path(log), "a", encoding="utf-8") as file:
            file.write("detailed\n")
    return nodes.common_ksampler(
        model, 5, 4, 1.0, "euler", "simple", text, text, {"samples": latent["samples"].flip(-1)}, denoise=0.5
    )


@node("IMAGE")
def HabitLatentImage(samples: LATENT):
    channels = samples["samples"][:, :3]
    return ((channels / channels.std()).sigmoid().movedim(1, -1),)


@node("LATENT", "MODEL")
def HabitPassingSampler(model: MODEL, text: CONDITIONING, latent: LATENT, seed: INT):
    return *nodes.common_ksampler(model, seed, 4, 1.0, "euler", "simple", text, text, latent), model


@node("INT")
def HabitUnseeded(seed: INT):
    drawn = random.SystemRandom().randrange(1 << 40)
    return {"ui": {"drawn": [drawn]}, "result": (drawn,)}


@node("INT")
def HabitCountImages(seed: INT, folder: STRING):
    """Depends on the images of the prompts before it."""
    return (len(os.listdir(output_path(folder))),)


@node("INT")
def HabitNativeWrite(seed: INT, folder: STRING):
    """Writes from native code, which raises no audit event."""
    torch.save(seed, output_path(f"{folder}/{len(os.listdir(output_path(folder)))}.pt"))
    return (seed,)


@node("INT")
def HabitWebService(seed: INT, url: STRING):
    with urllib.request.urlopen(f"{url}/{seed}", timeout=60):
        return (seed,)


@node("INT", DISTORCH_LOOKAHEAD=False)
def HabitForbidden(seed: INT):
    if os.environ.get("DISTORCH_LOOKAHEAD_CHILD"):
        os._exit(3)
    return (seed,)


@node("MODEL", NOT_IDEMPOTENT=True)
def HabitKeyedById(model: MODEL):
    return (model,)


@node("IMAGE")
def HabitFailing(image: IMAGE, strength: INT):
    if strength < 0:
        raise ValueError("the strength is negative")
    return (image,)


@node("SIGMAS")
def HabitLateChange(sigmas: SIGMAS):
    """Gives a child other noise levels for the second half of the steps."""
    changed = sigmas.clone()
    changed[len(sigmas) // 2 :] *= 0.9 if os.environ.get("DISTORCH_LOOKAHEAD_CHILD") else 1
    return (changed,)


@node("MODEL", "LATENT", "INT")
def HabitContext(model: MODEL, latent: LATENT, seed: INT):
    return model, latent, seed
