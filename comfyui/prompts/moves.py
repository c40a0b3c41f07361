# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds the pack's loader for one of ComfyUI's, in the table that the page's command Move loaders uses too.

web/loader_table.js describes the fields of the table.
"""

from __future__ import annotations

import dataclasses
import functools
import json
import os
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Any, NamedTuple

from . import graph, settings
from .graph import Node, Prompt
from .sharing import Sharing

if TYPE_CHECKING:
    from .plan import MissingFile

TABLE_FILE = os.path.join(os.path.dirname(os.path.dirname(os.path.abspath(__file__))), "web", "loaders.json")
MODEL_LOADER = "DistorchLoadDiffusionModel"
CHECKPOINT_LOADERS = ("DistorchLoadCheckpoint", "DistorchLoadImageOnlyCheckpoint", "DistorchLoadUnCLIPCheckpoint")
DIFFUSION_LOADERS = (MODEL_LOADER, *CHECKPOINT_LOADERS)
EXTENSIONS = (".safetensors", ".sft", ".gguf")  # agents read no pickle files
UPLOADING_LOADERS = ("DistorchLoadControlNet", "DistorchLoadUpscaleModel")  # they read pickle files in ComfyUI
WEIGHT_KINDS = {  # by the pack's loader. ComfyUI's flags do not affect model patches and upscale models.
    MODEL_LOADER: (settings.MODEL,),
    **dict.fromkeys(CHECKPOINT_LOADERS, (settings.MODEL, settings.ENCODER, settings.VAE)),
    "DistorchLoadControlNet": (settings.MODEL,),
    "DistorchLoadCLIP": (settings.ENCODER,),
    "DistorchLoadCLIPVision": (settings.ENCODER,),
    "DistorchLoadLTXTextEncoder": (settings.ENCODER,),
    "DistorchLoadVAE": (settings.VAE,),
    "DistorchLoadLTXAudioVAE": (settings.VAE,),
    "DistorchLoadLatentUpscaleModel": (settings.VAE,),
}
STOCK_CLASSES = {  # by the pack's loader: ComfyUI's node that it runs, together with any wrapper of that node
    "DistorchLoadCLIPVision": "CLIPVisionLoader",
    "DistorchLoadControlNet": "ControlNetLoader",
    "DistorchLoadLatentUpscaleModel": "LatentUpscaleModelLoader",
    "DistorchLoadLTXAudioVAE": "LTXVAudioVAELoader",
    "DistorchLoadModelPatch": "ModelPatchLoader",
    "DistorchLoadUpscaleModel": "UpscaleModelLoader",
    "DistorchLoadVAE": "VAELoader",
}
LORA_FOLDER = "loras"
LORA_INPUT = "lora_name"
# ComfyUI's loaders that can read another PC's LoRA. They are never replaced.
LORA_LOADERS = ("LoraLoader", "LoraLoaderModelOnly", "LoraLoaderBypass", "LoraLoaderBypassModelOnly")
LOADER_FOLDERS = {  # by the pack's loader: the kind of folder of its files, except for an input ckpt_name
    MODEL_LOADER: "diffusion_models",
    "DistorchLoadCLIP": "text_encoders",
    "DistorchLoadCLIPVision": "clip_vision",
    "DistorchLoadControlNet": "controlnet",
    "DistorchLoadLatentUpscaleModel": "latent_upscale_models",
    "DistorchLoadLTXTextEncoder": "text_encoders",
    "DistorchLoadModelPatch": "model_patches",
    "DistorchLoadUpscaleModel": "upscale_models",
    "DistorchLoadVAE": "vae",
}
FOLDERS = ("checkpoints", *dict.fromkeys(LOADER_FOLDERS.values()), LORA_FOLDER)
# The pack's loaders run these too. But they discard the patcher, and a hand-written graph reads the file's weights.
LOAD_FUNCTIONS = {
    MODEL_LOADER: ("comfy.sd.load_diffusion_model", "comfy.sd.load_diffusion_model_state_dict"),
    **dict.fromkeys(
        CHECKPOINT_LOADERS, ("comfy.sd.load_checkpoint_guess_config", "comfy.sd.load_state_dict_guess_config")
    ),
}
MERGE_METHOD = "comfy.model_patcher.ModelPatcher.patch_weight_to_device"  # the pack's patchers never run it


class Host(NamedTuple):
    """The flags and the other packs of the ComfyUI that would run the loaders."""

    flags: frozenset[str] = frozenset()  # as settings.translate takes them
    # Returns the pack that has wrapped or replaced a node class or a function of the package comfy, or "".
    find_wrapper: Callable[[str], str] = lambda _: ""
    # Takes a kind of folder and a name. Returns the PCs that have the file if this ComfyUI lacks it, or ().
    find_holders: Callable[[str, str], tuple[str, ...]] = lambda folder, name: ()
    find_missing: Callable[[Node], Collection[MissingFile]] = lambda _: ()
    can_adopt_outputs: bool = True  # It has the names that the keys of nodes need.
    can_replace_loaders: bool = True  # It has the names that the cluster's models need.


PLAIN_HOST = Host()


@dataclasses.dataclass(frozen=True)
class Move:
    """How one loader is replaced, or why it is not."""

    node: Node | None = None
    obstacle: str = ""  # completes a sentence that begins with the loader
    dropped: tuple[str, ...] = ()  # the settings that change only the rounding, such as "patch_dtype float16"
    name_output: int | None = None  # the socket of an output with the file's name
    name: str = ""
    patch_obstacle: str = ""  # becomes the obstacle if a LoRA or a merge changes the loader's weights
    is_wrapped: bool = False  # another pack's code takes part in the loader
    needs_local_file: bool = False  # Only this PC may read its file, or only running can tell that file's name.


@functools.cache
def _read_table() -> dict[str, Any]:
    with open(TABLE_FILE, encoding="utf-8") as file:
        table: dict[str, Any] = json.load(file)
    return table


def _find_listed_class(name: str) -> str:
    """Returns a class's name in the table. ComfyUI-MultiGPU derives further classes from listed ones."""
    table = _read_table()
    suffix = next((suffix for suffix in table["multi_gpu"] if name.endswith(suffix)), "")
    return name if name in table["loaders"] else name.removesuffix(suffix)


def has_replacement(name: str) -> bool:
    """Returns whether a node class is a loader that the pack can replace."""
    return bool(_read_table()["loaders"].get(_find_listed_class(name), {}).get("to"))


def find_folders(name: str) -> dict[str, str]:
    """Returns the kind of folder of each input in which a node class can take a file that only another PC has."""
    if not has_replacement(name):
        return {LORA_INPUT: LORA_FOLDER} if name in LORA_LOADERS else {}
    entry = _read_table()["loaders"][_find_listed_class(name)]
    return {own: "checkpoints" if own == "ckpt_name" else LOADER_FOLDERS[entry["to"]] for own in entry["files"]}


def offers_file(name: str, file: str) -> bool:
    """Returns whether a loader's menu has files of this format, and the cluster reads them as the loader would."""
    entry = _read_table()["loaders"].get(_find_listed_class(name), {})
    reads_gguf = "GGUF" in name and not entry.get("converts_gguf")
    if file.lower().endswith(".gguf"):
        return reads_gguf
    return not reads_gguf or entry.get("to") != MODEL_LOADER


def find_remote_files(prompt: Prompt, node: str, host: Host) -> dict[str, tuple[str, ...]]:
    """Returns the files of a loader that ComfyUI lacks, each with the PCs that have it."""
    folders = find_folders(prompt[node]["class_type"])
    files = [(folder, graph.read_constant(prompt, node, name)) for name, folder in folders.items()]
    return {file: pcs for folder, file in files if isinstance(file, str) and (pcs := host.find_holders(folder, file))}


def find_moves(prompt: Prompt, host: Host = PLAIN_HOST) -> dict[str, Move]:
    """Returns the Move of each loader that the table lists."""
    loaders = _read_table()["loaders"]
    entries = {node: loaders.get(_find_listed_class(value["class_type"])) for node, value in prompt.items()}
    return {node: _make_move(prompt, node, entry, host) for node, entry in entries.items() if entry and entry["to"]}


def _make_move(prompt: Prompt, node: str, entry: dict[str, Any], host: Host) -> Move:
    values = {name: graph.read_constant(prompt, node, name) for name in prompt[node]["inputs"]}
    foreign_code = _find_foreign_code(prompt[node]["class_type"], entry, host)
    file = values.get(next(iter(entry["files"])))
    kept = Move(name=file if isinstance(file, str) else "", is_wrapped=bool(foreign_code))
    if obstacle := _find_obstacle(values, entry):
        return dataclasses.replace(kept, obstacle=obstacle, needs_local_file=True)
    for name in (values[each] for each in entry["files"]):  # guests.divide decides whether a guest can get such a file.
        if not name.lower().endswith(EXTENSIONS) and entry["to"] not in UPLOADING_LOADERS:
            return dataclasses.replace(kept, obstacle=f"loads {name}, which is no safetensors or GGUF file")
    if foreign_code:
        return dataclasses.replace(kept, obstacle=foreign_code)
    if not host.can_replace_loaders:
        return dataclasses.replace(kept, obstacle="cannot be replaced for an agent in this ComfyUI; update distorch")
    others = {name: value for name, value in values.items() if name not in (*entry["files"], "type")}
    try:
        translation = settings.translate(WEIGHT_KINDS.get(entry["to"], ()), others, host.flags)
    except settings.Unsupported as e:
        return dataclasses.replace(kept, obstacle=str(e))
    if translation.fp8_origin and any(values[name].lower().endswith(".gguf") for name in entry["files"]):
        obstacle = f"rounds a GGUF file for {translation.fp8_origin}, which your other PCs cannot do"
        return dataclasses.replace(kept, obstacle=obstacle)
    inputs: dict[str, Any] = {theirs: values[name].replace("\\", "/") for name, theirs in entry["files"].items()}
    # The comparison with ComfyUI's file passes if there is none, and notices one that appears after the planning.
    if entry["to"] == MODEL_LOADER:
        inputs.update(dtype="default", virtual_vram_gb=0.0, allocation="", instead_of=f"diffusion_models/{kept.name}")
    else:
        inputs["compare_files"] = True
    if entry["to"] in DIFFUSION_LOADERS:
        inputs["precision"] = "comfyui"
    if "type" in values:
        inputs["type"] = values["type"]
    return Move(
        node={"class_type": entry["to"], "inputs": {**inputs, **translation.inputs}},
        dropped=tuple(translation.dropped),
        name_output=entry.get("name_output"),
        name=kept.name,
        patch_obstacle=_find_patch_obstacle(translation.fp8_origin, host),
    )


def _find_foreign_code(name: str, entry: dict[str, Any], host: Host) -> str:
    """Names a pack whose code takes part in only one of the two loaders."""
    stock = STOCK_CLASSES.get(entry["to"])
    classes = () if name == stock else (name, _find_listed_class(name), entry.get("plain"), stock)
    for code in filter(None, (*classes, *LOAD_FUNCTIONS.get(entry["to"], ()))):
        if pack := host.find_wrapper(code):
            return (
                f"is changed by {pack}, whose replacement of {code} your other PCs cannot apply; "
                "disable that pack, or use distorch's loader"
            )
    return ""


def _find_patch_obstacle(fp8_origin: str, host: Host) -> str:
    if fp8_origin:
        return (
            "stores its weights in fp8, which ComfyUI rounds after a LoRA or a merge with random numbers of its own "
            f"GPU; remove {fp8_origin} to use your other PCs"
        )
    pack = host.find_wrapper(MERGE_METHOD)
    return pack and f"gets its LoRAs and merges through code of {pack}, which your other PCs cannot apply"


def _find_obstacle(values: dict[str, Any], entry: dict[str, Any]) -> str:
    linked = [name for name, value in values.items() if value is None and not settings.places_memory(name)]
    if unknown := linked or [name for name in entry["files"] if not isinstance(values.get(name), str)]:
        return f"gets its input {unknown[0]} from another node"
    if (extra := entry.get("extra_weights")) and values.get(extra) != entry["widgets"][extra]:
        return f"merges {values.get(extra)} into the model"
    for file in (values[name] for name in entry["files"]):
        if entry.get("converts_gguf") and file.lower().endswith(".gguf"):
            return f"converts the tensors of {file} differently from the cluster"
    return ""


def place_loader(
    node: Node, excludes: Collection[str], is_shared: bool, generation: int = 0, sharing: Sharing | None = None
) -> Node:
    """Returns a replacing loader for some GPUs. Another generation gives it another key in ComfyUI's cache."""
    inputs: dict[str, Any] = {"excludes": "\n".join(excludes), "generation": generation}
    if node["class_type"] in DIFFUSION_LOADERS:
        inputs["record_apart"] = is_shared  # One GPU gains nothing from it.
        sharing = sharing or Sharing()
        flags = {"mixes_numerics": sharing.mixes_numerics, "has_single_forwards": sharing.has_single_forwards}
        inputs.update({name: True for name, is_set in flags.items() if is_set})
    return graph.with_inputs(node, inputs)
