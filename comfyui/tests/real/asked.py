# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Every node of a running ComfyUI that takes a MODEL, in a small graph of its own.

What a distorch MODEL answers is one of: "equal" to a local one, "as local" (the same
error), or the sentence that refuses it before a step is sampled. The answers are kept in
../models.json, with the methods of ComfyUI's MODEL, and checked against it here and in
the tests without ComfyUI.
"""

import json
import pathlib
import re

from graph import Graph
from report import distance
from server import Rejected
from workflows import inputs

RECORD = pathlib.Path(__file__).resolve().parents[1] / "models.json"
LIMIT = 1e-4
# These nodes multiply the timestep by 1,000, and the demo model does so again. At angles of a
# million radians the last bit of a frequency matters, and PyTorch's exp rounds it differently
# on different CPUs (docs/concepts/determinism.md).
WIDER_LIMITS = {"ModelSamplingSD3": 5e-3, "MiniMaxH3SigmaShift": 5e-3}
# These nodes patch parts that only a U-Net has, so they are asked with one.
UNET_NODES = (
    "FreeU", "FreeU_V2", "HyperTile", "PatchModelAddDownscale", "PerturbedAttentionGuidance", "SelfAttentionGuidance", "TomePatchModel",
    "UNetCrossAttentionMultiply", "UNetSelfAttentionMultiply",
)
STEPS = 3
SMALL = {"width": 128, "height": 128, "batch_size": 1}

# Values of widgets that mean nothing by default.
VALUES = {
    "lora_name": "kohya.safetensors", "cfg": 2.0, "steps": STEPS, "seed": 1, "noise_seed": 1,
    "start_percent": 0.0, "end_percent": 1.0, "double_layers": "0", "single_layers": "1", "layers": "0",
    "backend": "cudagraphs",  # inductor would need a C++ compiler and minutes for the local MODEL
}
TEXTS = ("large red circle on blue", "small yellow square on purple", "small white cross on red")
SECONDS = 120


def takers(classes: dict) -> list[str]:
    """Names of ComfyUI's classes that take a MODEL."""
    return sorted(
        name for name, info in classes.items()
        if not name.startswith("Distorch") and any(kind == "MODEL" for _, kind, _, _ in inputs(info)))


def source(g: Graph, kind: str, model: list) -> list:
    """A link to something of a type, as FLUX's workflows have it; a thing that nobody knows otherwise."""
    make = {
        "MODEL": lambda: model,
        "LATENT": lambda: g.add("EmptySD3LatentImage", **SMALL),
        # Each another: what is made of a difference of two must not be made of nothing.
        "CONDITIONING": lambda: g.words(TEXTS[sum(n["class_type"] == "DistorchTestWords" for n in g.values()) % len(TEXTS)], 3.5),
        "IMAGE": lambda: g.add("EmptyImage", width=64, height=64, batch_size=1, color=0),
        "MASK": lambda: g.add("SolidMask", value=1.0, width=64, height=64),
        "CLIP": lambda: g.add("DistorchTestClip"),
        "SAMPLER": lambda: g.add("KSamplerSelect", sampler_name="euler"),
        "SIGMAS": lambda: g.add("BasicScheduler", model=model, scheduler="simple", steps=STEPS, denoise=1.0),
        "NOISE": lambda: g.add("RandomNoise", noise_seed=1),
        "LATENT_OPERATION": lambda: g.add("LatentOperationTonemapReinhard", multiplier=1.0),
    }
    return make[kind]() if kind in make else g.add("DistorchTestThing")


def value(name: str, kind, options: dict):
    if name in VALUES and not isinstance(kind, list):
        return VALUES[name]
    menu = kind if isinstance(kind, list) else options.get("options") or []
    if menu:
        menu = [o["key"] if isinstance(o, dict) else o for o in menu]
        return VALUES[name] if VALUES.get(name) in menu else options.get("default", menu[0])
    return options.get("default", 0 if kind in ("INT", "FLOAT") else False if kind == "BOOLEAN" else "")


def fill(g: Graph, info: dict, model: list, prefix: str = "") -> dict:
    """Returns the inputs of a node, including those that a chosen option brings, and one row of each group."""
    given = {}
    for key, kind, options, widget in inputs(info):
        if str(kind).startswith("COMFY_DYNAMICGROUP"):
            given.update(fill(g, {"input": options["template"]}, model, f"{prefix}{key}.0."))
        elif widget:
            chosen = given[prefix + key] = value(key, kind, options)
            for option in options.get("options") or []:
                if isinstance(option, dict) and option["key"] == chosen:
                    given.update(fill(g, {"input": option["inputs"]}, model, f"{prefix}{key}."))
        elif key in info["input"].get("required", {}) or kind in ("MODEL", "CLIP", "LATENT", "CONDITIONING"):
            given[prefix + key] = source(g, kind, model)
    return given


def graph(name: str, info: dict, model_of) -> tuple[Graph, str]:
    """The node with what it needs before it, and what shows its effect behind it."""
    g = Graph()
    model = model_of(g)
    node = g.add(name, **fill(g, info, model))
    outputs = list(info["output"])

    def out(kind: str) -> list:
        return [node[0], outputs.index(kind)]

    if "LATENT" in outputs:
        return g, g.save(out("LATENT"), "asked")
    if "GUIDER" in outputs:
        custom = {"guider": out("GUIDER"), "noise": source(g, "NOISE", model), "sampler": source(g, "SAMPLER", model)}
        latent = g.add("SamplerCustomAdvanced", sigmas=source(g, "SIGMAS", model), latent_image=source(g, "LATENT", model), **custom)
        return g, g.save(latent, "asked")
    if "SIGMAS" in outputs or "SAMPLER" in outputs:
        latent = g.add(
            "SamplerCustom", model=model, add_noise=True, noise_seed=1, cfg=2.0, positive=source(g, "CONDITIONING", model), negative=g.words("", 3.5),
            sampler=out("SAMPLER") if "SAMPLER" in outputs else source(g, "SAMPLER", model),
            sigmas=out("SIGMAS") if "SIGMAS" in outputs else source(g, "SIGMAS", model), latent_image=source(g, "LATENT", model))
        return g, g.save(latent, "asked")
    if "MODEL" in outputs:
        latent = g.add(
            "KSampler", model=out("MODEL"), seed=1, steps=STEPS, cfg=2.0, sampler_name="euler", scheduler="simple", denoise=1.0,
            positive=source(g, "CONDITIONING", model), negative=g.words("", 3.5), latent_image=source(g, "LATENT", model))
        return g, g.save(latent, "asked")
    if info.get("output_node"):
        return g, node[0]
    return g, g.add("DistorchTestShow", thing=node)[0]


def ask(comfy, name: str, info: dict, model_of) -> tuple[object, str, int]:
    """What came out (a latent or a text), or the error's type and words; and how many steps were sampled."""
    g, last = graph(name, info, model_of)
    try:
        run = comfy.run(g, SECONDS)
    except Rejected as e:
        return None, f"not a prompt: {e}", 0
    except TimeoutError:
        comfy.interrupt()
        return None, "no end", 0
    steps = len(run.all("progress"))
    if run.status != "success":
        return None, f"{run.error['exception_type']}: {run.error['exception_message'].strip()}", steps
    if "latents" in run.outputs.get(last, {}):
        return run.latent(comfy, last), "", steps
    return run.outputs.get(last, {}).get("text"), "", steps


def answer(comfy, name: str, info: dict, remote, local) -> str:
    """What a distorch MODEL answers to a node; an answer that begins with "WRONG" is none."""
    ours, said, steps = ask(comfy, name, info, remote)
    if "distorch" in said:
        said = re.sub(rf" \(node \d+, {re.escape(name)}\)$", "", said)  # the id depends on the graph
        return said.partition(": ")[2] if not steps else f"WRONG: refused after {steps} steps: {said}"
    theirs, words, _ = ask(comfy, name, info, local)
    if said or words:
        return "as local" if said == words else f"WRONG: {said or 'no error'}; a local MODEL: {words or 'no error'}"
    if hasattr(ours, "shape") and hasattr(theirs, "shape"):
        if ours.isfinite().all() or theirs.isfinite().all():
            d = distance(ours, theirs) if theirs.any() else float(ours.any())
            return "equal" if d <= WIDER_LIMITS.get(name, LIMIT) else f"WRONG: {d:.1e} from a local MODEL"
        return "as local"
    return "equal" if ours == theirs else f"WRONG: {str(ours)[:200]}; a local MODEL: {str(theirs)[:200]}"


def kind(said: str) -> str:
    return said if said in ("equal", "as local") or said.startswith("WRONG") else "refused"


def read() -> dict:
    return json.loads(RECORD.read_text(encoding="utf-8"))


def write(version: str, nodes: dict, methods: list):
    record = {"comfyui": version, "methods": sorted(methods), "nodes": dict(sorted(nodes.items()))}
    RECORD.write_text(json.dumps(record, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")
