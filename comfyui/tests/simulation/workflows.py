# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Turns simulated prompts into ComfyUI's nodes, and plans them with the real planner."""

import dataclasses
import functools
import types

import prompts

from comfyui.prompts import planner
from comfyui.prompts.plan import Mode
from comfyui.scheduler.queued import RUN_ON_KEY, Queued

from .household import Model

SAMPLER = "sampler"
PACK_TEXT = 2  # A pack's node makes this text, so a guest's job needs a process on ComfyUI's PC.
MAX_PLANS = 4096  # The queues of all households have 2,560 different prompts.
CLASSES = {**prompts.CLASSES, "EmptyLatentImage": prompts.pure("LATENT"), "LoraLoaderModelOnly": prompts.pure("MODEL")}
CATALOG = types.SimpleNamespace(**{**vars(prompts.CATALOG), "classify": CLASSES.__getitem__})


def make_nodes(prompt):
    model = prompt.model
    seed = prompt.seed or prompt.id
    nodes = prompts.unchanged(
        model=prompts.node("UNETLoader", unet_name=f"large {model.name}.safetensors", weight_dtype="default"),
        text=prompts.node("CLIPTextEncode", clip=["clip", 0], text=f"text {prompt.text}"),
        latent=prompts.node("EmptyLatentImage", width=int(1024 * prompt.megapixels), height=1024, batch_size=1),
        sampler=prompts.sampler(
            model=["lora" if prompt.lora_strength else "model", 0],
            negative=["text", 0],
            latent_image=["latent", 0],
            seed=int.from_bytes(seed.encode()),
            steps=model.steps,
            cfg=float(model.forwards_per_step),
        ),
    )
    if model.frames > 1:
        nodes["latent"]["inputs"]["length"] = model.frames
    if prompt.lora_strength:
        inputs = {"lora_name": "style.safetensors", "strength_model": prompt.lora_strength}
        nodes["lora"] = prompts.node("LoraLoaderModelOnly", model=["model", 0], **inputs)
    if prompt.has_drawn_seed:
        nodes["seed"] = prompts.node("OtherSeed", seed=-1)
        nodes[SAMPLER]["inputs"]["seed"] = ["seed", 0]
    if prompt.has_showing_sampler:
        nodes[SAMPLER]["class_type"] = "ShowingSampler"
    if prompt.text == PACK_TEXT:
        nodes["words"] = prompts.node("OtherText", text="a text")
        nodes["text"]["inputs"]["text"] = ["words", 0]
    if prompt.has_sound:
        nodes["video"] = prompts.node("OtherVideo", file=seed)
        nodes["text"]["inputs"]["sound"] = ["video", 1]
    return nodes


class Plans:
    """Stands for workers/planning/plans.py, which imports ComfyUI."""

    def __init__(self):
        self._items = {}  # By prompt: the version of the rules, and the item.

    def find(self, prompt, state, is_shared=None):
        """is_shared is None before the prompt's turn, and then keeps the present plan."""
        version, item = self._items.get(prompt, (None, None))
        if version != state.plan_version or is_shared not in (None, item.plan.mode is Mode.SHARED):
            item = _make_item(prompt, item.prompt if item else make_nodes(prompt), state, is_shared)
            self._items[prompt] = state.plan_version, item
        return item


@functools.lru_cache(MAX_PLANS)
def _make_plan(prompt, mode, failing_classes):
    """Plans are immutable, so all households share them."""
    plan = planner.make_plan(make_nodes(prompt), ["save"], CATALOG, mode, failing_classes)
    return dataclasses.replace(plan, has_tokens=prompt.model.has_tokens and bool(plan.movable))


def _make_item(prompt, nodes, state, is_shared):
    rules = state.plan_rules
    model = prompt.model
    planned = {name: getattr(model, name) for name in ("name", "steps", "forwards_per_step", "has_tokens", "frames")}
    without_times = prompt._replace(model=Model(**planned))

    def make_plan(mode):
        return _make_plan(without_times, mode, rules.failing_classes)

    plan = make_plan(Mode.OTHER_PCS if rules.uses_other_gpus or prompt.run_on else Mode.EXPLICIT)
    if plan.mode is Mode.OTHER_PCS and not prompt.run_on and is_shared:
        plan = make_plan(Mode.SHARED)
    return Queued(prompt.id, 0, nodes, plan, {"prompt": prompt, RUN_ON_KEY: prompt.run_on}, ["save"])


def find_prompt(item):
    return item.extra_data["prompt"]
