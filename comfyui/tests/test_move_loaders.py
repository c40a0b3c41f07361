# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The page's commands that move a workflow's loaders to the cluster and back."""

from __future__ import annotations

import json
import pathlib
import subprocess
import unittest
from unittest import mock

from comfyui import NODE_CLASS_MAPPINGS, nodes
from comfyui.cluster import Listing

THERE, BACK = "distorch.moveLoadersToCluster", "distorch.moveLoadersBack"
ALL = "distorch.moveAllLoadersToCluster"
CLUSTER_FILES = {"checkpoints": ["all.sft"], "text_encoders": ["l.sft", "t5/xxl.sft"], "vae": ["ae.sft", "remote.sft"]}
CLIPS = [["l.sft", "t5\\xxl.sft"]]
STOCK = {
    "UNETLoader": {"unet_name": [["flux/dev.sft"]], "weight_dtype": [["default", "fp8_e4m3fn"]]},
    "CLIPLoader": {"clip_name": CLIPS, "type": [["sd3", "wan"]]},
    "DualCLIPLoader": {"clip_name1": CLIPS, "clip_name2": CLIPS, "type": ["COMBO", {"options": ["sdxl", "flux"]}]},
    "CheckpointLoaderSimple": {"ckpt_name": [["all.sft"]]},
    "VAELoader": {"vae_name": [["ae.sft", "local.sft"]]},
    "VAELoaderMultiGPU": {"vae_name": [["ae.sft"]], "device": [["cuda:0", "cuda:1"]]},
}


def node(number, kind, *values, **more):
    return {"id": number, "type": kind, "pos": [number, 7], "widgets_values": list(values), "inputs": [], **more}


def run(workflow, *commands, faster_here=None, file_copy=None):
    """Returns the workflow and the message after each command."""
    files = [{"folder": folder, "name": name, "id": name} for folder, names in CLUSTER_FILES.items() for name in names]
    with mock.patch.object(nodes.CLUSTER, "listing", return_value=Listing([{"id": "m", "name": "dev.sft"}], files=files)):
        definitions = {name: {"input": c.INPUT_TYPES()} for name, c in NODE_CLASS_MAPPINGS.items() if "Load" in name}
    definitions.update({name: {"input": {"required": inputs}} for name, inputs in STOCK.items()})
    case = {"definitions": definitions, "workflow": {"links": [], **workflow}, "commands": commands}
    case = json.dumps({**case, "fasterHere": faster_here or {}, "fileCopy": file_copy})
    script = pathlib.Path(__file__).with_name("move_loaders.mjs")
    return json.loads(subprocess.check_output(["node", script], input=case, text=True))


def checkpoint_workflow(**more):
    """Returns a checkpoint's loader whose three outputs are in use."""
    loader = node(1, "CheckpointLoaderSimple", "all.sft", outputs=[{"links": [slot]} for slot in range(3)], **more)
    return {"nodes": [loader, node(2, "Consumer")], "links": [[slot, 1, slot, 2, slot] for slot in range(3)]}


def summary(graph):
    return [(n["id"], n["type"], n["pos"], n["widgets_values"]) for n in graph["nodes"]]


class MoveLoaders(unittest.TestCase):
    def test_there_and_back(self):
        workflow = {
            "nodes": [
                node(1, "UNETLoader", "flux/dev.sft", "fp8_e4m3fn"),
                node(2, "DualCLIPLoader", "l.sft", "t5\\xxl.sft", "flux"),
                node(3, "VAELoaderMultiGPU", "ae.sft", "cuda:1"),
                node(4, "LoraLoader", "style.sft"),
            ]
        }
        there, back = run(workflow, THERE, BACK)
        model, clip, vae, _ = there["workflow"]["nodes"]
        self.assertEqual((model["type"], model["widgets_values"][0]), ("DistorchLoadDiffusionModel", "dev.sft"))
        self.assertEqual(model["widgets_values"][4:7], ["comfyui", "", True])  # precision, kernels and record_apart
        self.assertEqual(clip["widgets_values"][:5], ["l.sft", "t5/xxl.sft", "(none)", "(none)", "flux"])
        self.assertEqual((vae["type"], vae["widgets_values"]), ("DistorchLoadVAE", ["ae.sft", "default", 0, ""]))
        self.assertEqual(there["toast"]["summary"], "Moved 3 loaders to the cluster")
        self.assertEqual(there["toast"]["detail"], "UNETLoader (#1) now loads dev.sft instead of flux/dev.sft.")
        self.assertEqual(summary(back["workflow"]), summary(workflow))

    def test_a_part_that_is_faster_in_comfyui_stays(self):
        loaders = [node(1, "UNETLoader", "flux/dev.sft"), node(2, "CLIPLoader", "l.sft", "wan"), node(3, "VAELoader", "ae.sft")]
        advised, forced = run({"nodes": loaders}, THERE, ALL, faster_here={"dev.sft": ["vae"]})
        kinds = [n["type"] for n in advised["workflow"]["nodes"]]
        self.assertEqual(kinds, ["DistorchLoadDiffusionModel", "DistorchLoadCLIP", "VAELoader"])
        self.assertIn("VAELoader (#3) stays: its VAE is forecast to be faster in ComfyUI.", advised["toast"]["detail"])
        self.assertEqual(forced["workflow"]["nodes"][2]["type"], "DistorchLoadVAE")

    def test_the_one_time_copy_is_stated(self):
        (moved,) = run(checkpoint_workflow(), THERE, faster_here={"all.sft": []}, file_copy="attic can help after a copy")
        self.assertEqual(moved["toast"]["detail"], "all.sft: attic can help after a copy.")

    def test_a_checkpoint_leaves_its_faster_parts_in_comfyui(self):
        workflow = checkpoint_workflow()
        there, again, back, _, forced = run(workflow, THERE, THERE, BACK, THERE, ALL, faster_here={"all.sft": ["vae"]})
        moved, _, local = there["workflow"]["nodes"]
        self.assertEqual((moved["type"], local["type"], local["id"]), ("DistorchLoadCheckpoint", "CheckpointLoaderSimple", 3))
        self.assertEqual([link[1] for link in there["workflow"]["links"]], [1, 1, 3])
        self.assertEqual([o["links"] for o in moved["outputs"] + local["outputs"]], [[0], [1], [], [], [], [2]])
        self.assertIn("A second loader keeps its VAE in ComfyUI", there["toast"]["detail"])
        self.assertEqual(again["workflow"], there["workflow"])
        self.assertEqual((summary(back["workflow"]), back["workflow"]["links"]), (summary(workflow), workflow["links"]))
        self.assertEqual([n["type"] for n in forced["workflow"]["nodes"]], ["DistorchLoadCheckpoint", "Consumer"])

    def test_a_checkpoint_stays_or_moves_whole(self):
        workflow = checkpoint_workflow(inputs=[{"name": "ckpt_name", "link": 9}])
        workflow["links"].append([9, 2, 0, 1, 0])
        for parts, kind, text in (
            (["vae"], "DistorchLoadCheckpoint", "A separate ComfyUI loader for its VAE"),
            (["text_encoder", "diffusion", "vae"], "CheckpointLoaderSimple", "its diffusion model is forecast to be faster"),
        ):
            (result,) = run(workflow, THERE, faster_here={"all.sft": parts})
            self.assertEqual([n["type"] for n in result["workflow"]["nodes"]], [kind, "Consumer"])
            self.assertIn(text, result["toast"]["detail"])

    def test_names_of_earlier_releases_move_back(self):
        (back,) = run({"nodes": [node(1, "DistorchLoadCLIP", "text_encoders/l.sft", "xxl.sft", "(none)", "(none)", "flux")]}, BACK)
        self.assertEqual(back["workflow"]["nodes"][0]["widgets_values"], ["l.sft", "t5\\xxl.sft", "flux"])

    def test_placement_survives_a_round_trip(self):
        workflow = {"nodes": [node(1, "DistorchLoadVAE", "ae.sft", "f32", 0, "attic/cuda:0,*")]}
        back, there = run(workflow, BACK, THERE)
        self.assertEqual(summary(back["workflow"]), [(1, "VAELoader", [1, 7], ["ae.sft"])])
        self.assertEqual(summary(there["workflow"]), summary(workflow))

    def test_subgraphs_keep_links_and_promoted_widgets(self):
        inputs = [{"name": "type", "link": None}, {"name": "clip_name", "widget": {"name": "clip_name"}, "link": 5}]
        inner = {"id": "sub", "nodes": [node(2, "CLIPLoader", "l.sft", "wan", inputs=inputs)]}
        inner["links"] = [{"id": 5, "origin_id": -10, "target_id": 2, "target_slot": 1}]
        instance = node(1, "sub", properties={"proxyWidgets": [["2", "clip_name"], ["3", "seed"]]})
        moved = run({"nodes": [instance], "definitions": {"subgraphs": [inner]}}, THERE)[0]["workflow"]
        self.assertEqual(moved["nodes"][0]["properties"]["proxyWidgets"], [["2", "clip_name1"], ["3", "seed"]])
        inner = moved["definitions"]["subgraphs"][0]
        linked = inner["nodes"][0]["inputs"][inner["links"][0]["target_slot"]]
        self.assertEqual((linked["name"], linked["widget"], linked["link"]), ("clip_name1", {"name": "clip_name1"}, 5))

    def test_instance_of_a_subgraph_chooses_the_file(self):
        inner = {"id": "sub", "inputs": [{"name": "file"}], "links": [{"id": 5, "origin_id": -10, "origin_slot": 0}]}
        inner["nodes"] = [node(2, "UNETLoader", "absent.sft", inputs=[{"name": "unet_name", "link": 5}])]
        instance = node(1, "sub", 3, "flux/dev.sft", widgets_values_named={"seed": 3, "file": "flux/dev.sft"})
        moved = run({"nodes": [instance], "definitions": {"subgraphs": [inner]}}, THERE)[0]["workflow"]
        self.assertEqual(moved["nodes"][0]["widgets_values"], [3, "dev.sft"])
        self.assertEqual(moved["definitions"]["subgraphs"][0]["nodes"][0]["type"], "DistorchLoadDiffusionModel")

    def test_reasons_for_loaders_that_stay(self):
        cases = [
            (THERE, node(1, "VAELoader", "local.sft", title="Mine"), "Mine (#1) stays: the cluster has no file local.sft."),
            (THERE, node(1, "UNETLoader", "krea/dev.sft"), "the cluster has no file krea/dev.sft"),
            (THERE, node(1, "VAELoader", "old.pth"), 'only ComfyUI reads. Add the node "Run on the cluster (distorch)"'),
            (THERE, node(1, "UNETLoader", "self_forcing.pt"), "distorch models convert"),
            (THERE, node(1, "VAELoader", "taesdxl"), "taesdxl needs ComfyUI's own loader"),
            (THERE, node(1, "StyleModelLoader", "redux.sft"), "distorch has no such loader"),
            (THERE, node(1, "UnetLoaderGGUF", "dev.sft"), "its node pack is not installed"),
            (BACK, node(1, "DistorchLoadVAE", "remote.sft"), "ComfyUI's VAELoader lists no file remote.sft"),
            (BACK, node(1, "DistorchLoadVAE", "ae.sft", inputs=[{"name": "allocation", "link": 1}]), "input allocation"),
        ]
        for command, loader, reason in cases:
            (result,) = run({"nodes": [loader]}, command)
            self.assertIn(reason, result["toast"]["detail"])
            self.assertEqual(result["workflow"]["nodes"], [loader])
