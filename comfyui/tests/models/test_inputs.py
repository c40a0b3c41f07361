# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The pack follows the input rules that the coordinator serves for a family."""

from __future__ import annotations

import gc
import json
import weakref
from typing import Any
from unittest import mock

import case
import server
import torch
from comfy import model_base

REFERENCE = [torch.ones(1, 16, 4, 6)]


class Rules(case.Connected):
    def first_forward(self, model: Any = None, **options: Any) -> tuple[dict[str, int], dict[str, torch.Tensor]]:
        """Samples one step and returns the dims and the tensors that the cluster received."""
        self.server.forwards.clear()
        self.sample(model or self.load(), positive=server.condition(**options), steps=1)
        metadata, tensors = self.server.forwards[0]
        return json.loads(metadata.get("dims", "{}")), tensors


class References(Rules):
    def test_an_unknown_method_means_the_family_s_fallback(self) -> None:
        self.server.model.update(
            reference_methods=["index", "offset", "negative_index"],
            other_reference_method="offset",
            unsupported_reference_methods=["index_timestep_zero"],
        )
        for name, expected in (("negative_index", 2), ("uxo", 1), ("spiral", 1), ("index", 0)):
            dims, _ = self.first_forward(reference_latents=REFERENCE, reference_latents_method=name)
            self.assertEqual(dims, {"ref_method": expected}, name)
        with self.refused("reference method index_timestep_zero"):
            self.first_forward(reference_latents=REFERENCE, reference_latents_method="index_timestep_zero")

    def test_ignored_references_are_not_sent(self) -> None:
        self.server.model["unread"] = ["ref_latents", "ref_latents_method"]
        dims, tensors = self.first_forward(reference_latents=REFERENCE, reference_latents_method="spiral")
        self.assertEqual((dims, "ref_latents.0" in tensors), ({}, False))


class Pooled(Rules):
    def test_a_missing_vector_is_zeros_if_the_family_says_so(self) -> None:
        next(v for v in self.server.model["inputs"] if v["name"] == "y")["dims"] = ["B", str(server.POOLED)]
        self.server.model["any_pooled"] = True
        _, tensors = self.first_forward(extra={"y": None})
        self.assertTrue(torch.equal(tensors["y"], torch.zeros(1, server.POOLED)))


class Connectors(case.Connected):
    """LTX-2: text may or may not have passed the connectors, and a file may lack them."""

    def text_input(self, has_connectors: bool, width: int, **options: Any) -> list[str]:
        """Returns the names under which a text of this width goes to the cluster."""
        self.server.model = {**server.model(), "connected_text_width": 16}
        if has_connectors:
            self.server.model["inputs"].append({"name": "connected_context"})
        self.cluster._informed.clear()
        base = self.load().model
        text = base.diffusion_model.preprocess_text_embeds(torch.ones(1, 3, width), unprocessed=False)
        conditions = base.extra_conds(cross_attn=text, pooled_output=torch.ones(1, 4), **options)
        tensors, _ = base.distorch_forms.remote._inputs({k: getattr(v, "cond", v) for k, v in conditions.items()})
        return [name for name in tensors if "context" in name]

    def test_text_goes_to_its_input(self) -> None:
        self.assertEqual(self.text_input(True, 16), ["connected_context"])
        self.assertEqual(self.text_input(True, 16, unprocessed_ltxav_embeds=True), ["context"])
        self.assertEqual(self.text_input(True, 8), ["context"])
        self.assertEqual(self.text_input(False, 16), ["context"])

    def test_a_file_without_connectors_refuses_the_encoder_s_text(self) -> None:
        for width, unprocessed in ((16, True), (8, False)):
            with self.refused("tiny.safetensors has no text connectors"):
                self.text_input(False, width, unprocessed_ltxav_embeds=unprocessed)

    def test_the_model_is_freed_with_its_last_reference(self) -> None:
        self.server.model["connected_text_width"] = 16
        gc.disable()
        self.addCleanup(gc.enable)
        self.assertIsNone(weakref.ref(self.load().model)())


class QwenImage21(Rules):
    def setUp(self) -> None:
        super().setUp()
        self.server.model.update(reference_methods=["index"], unread=["attention_mask", "ref_latents_method"])
        patch = mock.patch.multiple(model_base, Flux=model_base.QwenImage21, DiffusionModel=model_base.QwenImage21Model)
        patch.start()
        self.addCleanup(patch.stop)

    def test_samples_with_the_cache_node(self) -> None:
        model = self.load().clone()
        model.model_options["transformer_options"]["qwen_image21_cache"] = {"device": "cpu", "dtype": "int8"}
        expected = case.local(server.condition(), dtype=torch.bfloat16)
        self.assertLess((self.sample(model) - expected).abs().max(), 1e-5)

    def test_edits_with_slots(self) -> None:
        extra = {"image_slots": [2], "attention_mask": torch.ones(1, 6, dtype=torch.int64)}
        dims, tensors = self.first_forward(reference_latents=REFERENCE, reference_latents_method="offset", extra=extra)
        self.assertEqual(dims, {"ref0_text_behind": 4})
        self.assertEqual(("ref_latents.0" in tensors, "attention_mask" in tensors), (True, False))
