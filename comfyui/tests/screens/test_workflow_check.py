# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The choice of nodes, the times and the verdicts of Check with my workflow.

real/workflow_check.py runs whole checks.
"""

import json
import pathlib
import re
import sys
import types
import unittest
from unittest import mock

import torch
from prompts import CATALOG, CLASSES, make_node_classes, node, prompt, sampler, unchanged

from comfyui.checks import workflow_measures as measures
from comfyui.checks import workflow_rendering
from comfyui.checks.workflow_measures import Times
from comfyui.checks.workflow_plan import choose_repetition
from comfyui.errors import ClusterError
from comfyui.prompts.plan import NodeClass
from comfyui.split_model.forwards import outcome

USUAL = {"model", "vae", "sampler", "decode"}


def choose(**changes):
    return choose_repetition(unchanged(**changes), ["save"], CATALOG)


class Nodes(unittest.TestCase):
    def test_texts_are_not_repeated_and_unknown_model_nodes_need_consent(self):
        found = choose(
            lora=node("OtherStack", model=["model", 0], clip=["clip", 0]),
            words=node("OtherWildcards"),
            text=node("CLIPTextEncode", clip=["lora", 1], text=["words", 0]),
            sampler=sampler(model=["lora", 0]),
        )
        self.assertEqual((found.nodes, found.list_unknown_classes()), ({*USUAL, "lora"}, ["OtherStack"]))

    def test_controlnet_moves(self):
        control = node("ControlNetApply", conditioning=["text", 0], control_net=["net", 0])
        found = choose(
            net=node("ControlNetLoader", control_net_name="a.safetensors"),
            control=control,
            sampler=sampler(positive=["control", 0]),
        )
        self.assertEqual(found.nodes, {*USUAL, "net", "control"})

    def test_last_image_without_unknown_nodes_is_compared(self):
        later = {
            "encode": node("VAEEncode", pixels=["decode", 0], vae=["vae", 0]),
            "second": sampler(latent_image=["encode", 0]),
            "last": node("VAEDecode", samples=["second", 0], vae=["vae", 0]),
            "detail": node("OtherDetailer", image=["last", 0], model=["model", 0]),
            "save": node("Save", images=["detail", 0]),
        }
        self.assertEqual(choose(**later).image, ("last", 0))

    def test_refusals(self):
        self.enterContext(mock.patch.dict(CLASSES, Saving=NodeClass(("LATENT",), is_output=True)))
        cases = {
            "Move loaders back": prompt(),
            "decodes no image": unchanged(save=node("Save", latent=["sampler", 0])),
            "no safetensors": unchanged(model=node("UNETLoader", unet_name="old.ckpt")),
            r"\(Saving\) saves or shows": unchanged(sampler={**sampler(), "class_type": "Saving"}),
        }
        for text, nodes in cases.items():
            with self.assertRaisesRegex(ClusterError, text):
                choose_repetition(nodes, ["save"], CATALOG)


class Measures(unittest.TestCase):
    def test_loading_does_not_count_for_the_speed(self):
        texts = [measures.describe_speed(Times(0, 3, 1), Times(99, seconds, 1)) for seconds in (1, 2.9, 7)]
        self.assertEqual(texts, ["2.0 times as fast", "about as fast", "2.0 times as slow"])

    def test_sharing_needs_a_measured_gain_with_another_pc(self):
        cases = (
            (Times(99, 2, 1), ["den", "attic"]),
            (Times(0, 2, 1), ["den"]),
            (Times(0, 2, 1.9), ["attic"]),
            (None, []),
        )
        self.assertEqual(
            [measures.has_shared_gain(Times(0, 3, 1), times, pcs, {"attic"}) for times, pcs in cases],
            [True, False, False, False],
        )

    def test_worst_frame_and_region_decide(self):
        grey = torch.full((256, 256, 3), 100, dtype=torch.uint8)
        for side, change, text in (
            (256, 2, "not visible (PSNR 42.1 dB)"),
            (256, 3, "slightly visible"),
            (16, 30, "clearly visible (PSNR 42.7 dB, worst region 18.6"),
        ):
            changed = grey.clone()
            changed[:side, :side] += change
            found = measures.measure_difference([grey, grey], [grey, changed])
            self.assertEqual(found.worst, 1)
            self.assertIn(text, found.text)
        self.assertEqual(measures.measure_difference([0 * grey], [0 * grey])[2:], ("Every pixel is equal.", 0))

    def test_thresholds_equal_the_coordinators(self):
        source = "".join(
            file.read_text(encoding="utf-8")
            for file in pathlib.Path(__file__).parents[3].glob("model/quality/*.go")
        )
        for name in (
            "MIN_NOT_VISIBLE_DB",
            "MIN_SLIGHTLY_VISIBLE_DB",
            "REGION_MARGIN_DB",
            "REGION_PIXELS",
            "DIFFERENCE_GAIN",
        ):
            self.assertEqual(
                re.findall(rf"(?i)\t{name.replace('_', '')} += (\d+)", source), [str(getattr(measures, name))]
            )


class Renderings(unittest.TestCase):
    def render(self, pcs):
        """A node's first run loads for 10 s. Each of four steps takes 2 s, and decoding 1 s."""
        found = choose()
        elapsed = []
        self.enterContext(
            mock.patch.object(workflow_rendering, "time", types.SimpleNamespace(perf_counter=lambda: sum(elapsed)))
        )
        self.enterContext(
            mock.patch.object(sys.modules["nodes"], "NODE_CLASS_MAPPINGS", make_node_classes(found.prompt))
        )
        rendering = workflow_rendering.Rendering(found, "attic")

        def make_call(name):
            async def call(*_, **__):
                elapsed.append(10 * (name not in rendering.outputs) + (name == "decode"))
                shares = [{"node_name": pc, "share": 1.0} for pc in pcs.get(name, ())]
                outcome.Outcome().record({"shares": json.dumps(shares)})
                for step in range(4 * (name == "sampler")):
                    elapsed.append(2)
                    rendering.record_step(step + 1, 4)
                return [[name]], {}, False, False

            return call

        return *rendering.complete(found.prompt, make_call, {"text": [["text"]]}.get), rendering.list_local_nodes()

    def test_loading_is_timed_apart_and_a_local_decoder_is_named(self):
        self.assertEqual(self.render({"sampler": {"attic"}}), (["decode"], Times(40, 8, 1), ["decode"]))

    def test_image_of_another_pc_is_no_result(self):
        for pcs, text in (
            ({"decode": {"attic"}}, "no step was computed"),
            ({"sampler": {"attic"}, "decode": {"den"}}, "den computed"),
        ):
            with self.assertRaisesRegex(ClusterError, text):
                self.render(pcs)
