# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Users' GPU times, origins of samplings, checks and proofs are stored under a plan's digests, so none may change."""

import unittest
from unittest import mock

import nodes
import prompts
from prompts import node, sampler, unchanged

from comfyui.prompts import graph
from comfyui.scheduler.options import Imports, Permissions, PlanRules
from comfyui.workers.planning import files
from comfyui.workers.planning.plans import Entry, Plans

PROMPTS = {
    "plain": unchanged(),
    "two samplers and a LoRA": unchanged(
        lora=node("LoraLoader", model=["model", 0], clip=["clip", 0], lora_name="a.safetensors"),
        first=sampler(model=["lora", 0], cfg=4),
        sampler=sampler(latent_image=["first", 0]),
    ),
    "data from this PC": unchanged(
        words=node("OtherWildcards", text="a"),
        text=node("CLIPTextEncode", clip=["clip", 0], text=["words", 0]),
        choice=node("PrimitiveBoolean", value=True),
        sampler=sampler(add_noise=["choice", 0]),
    ),
    "detailer": unchanged(
        detailer=node("AllowedDetailer", image=["decode", 0], model=["model", 0]),
        save=node("Save", images=["detailer", 0]),
    ),
    "no split model": unchanged(model=node("UNETLoader", unet_name="small.ckpt")),
    "interpolation": {
        "image": node("LoadImage"),
        "frames": node("AllowedDetailer", image=["image", 0], ckpt_name="rife.safetensors"),
        "save": node("Save", images=["frames", 0]),
    },
    "distorch's loaders": prompts.prompt(),
}
# The beginnings of the shape, of the digests of the files and of the nodes, and of the version key's digest.
EXPECTED = {
    "plain": "66771086 a5221913 4025a9f6 2c7333dc",
    "two samplers and a LoRA": "fbc437ae a5221913 57c93064 000f365b",
    "data from this PC": "c7895121 a5221913 894d4445 e28ad5b9",
    "detailer": "422f5f5a a5221913 3f1af11f cdd0ff2f",
    "no split model": "90b8ce7e bf422a9f 1b1042b4 a103a5c6",
    "interpolation": "ff8a694e 49f739d1 51adee14 bb6a31b5",
    "distorch's loaders": "431640a7 19c28827 dd2ed1dd 12ae32cb",
}


class TextEncoder(nodes.Node):
    INPUTS = {"text": "STRING"}


class StoredDigests(unittest.TestCase):
    def describe(self, prompt):
        plans = Plans()
        plans.find_catalog = lambda _: prompts.CATALOG
        plan = plans.find(Entry(0, "", prompt, {}, ["save"]), PlanRules(0, True, Permissions(), Imports())).plan
        others = map(graph.digest, (sorted(plan.files), plan.digests, plan.version_key))
        return " ".join(digest[:8] for digest in (plan.shape, *others))

    def test_digests_equal_those_of_earlier_releases(self):
        self.maxDiff = None
        self.enterContext(mock.patch.dict(nodes.NODE_CLASS_MAPPINGS, CLIPTextEncode=TextEncoder, clear=True))
        self.enterContext(mock.patch.object(files, "identify", lambda value: []))
        self.assertEqual({name: self.describe(prompt) for name, prompt in PROMPTS.items()}, EXPECTED)
