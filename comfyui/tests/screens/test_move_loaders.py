# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The page's commands that move a workflow's loaders to the cluster and back."""

from __future__ import annotations

import json
import pathlib
import subprocess
import unittest
from unittest import mock

from comfyui import NODE_CLASS_MAPPINGS
from comfyui.cluster.cluster import Listing
from comfyui.cluster.endpoint import state as endpoint_state
from comfyui.nodes import nodes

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
    "LTXAVTextEncoderLoader": {"text_encoder": CLIPS, "ckpt_name": [["all.sft"]], "device": [["default", "cpu"]]},
    "DiffControlNetLoader": {"model": ["MODEL"], "control_net_name": [["diff.sft"]]},
    "DiffusionModelLoaderKJ": {
        "model_name": [["dev.sft"]],
        "weight_dtype": [["default", "bf16"]],
        "compute_dtype": [["default", "fp16", "bf16"]],
        "patch_cublaslinear": ["BOOLEAN", {"default": False}],
        "sage_attention": [["disabled", "auto"], {"default": False}],
        "newer_setting": ["INT", {"default": 1}],
        "extra_state_dict": ["STRING", {"forceInput": True}],
    },
    "Checkpoint Loader with Name (Image Saver)": {"ckpt_name": [["all.sft"]]},
    "VAELoaderMultiGPU": {"vae_name": [["ae.sft"]], "device": [["cuda:0", "cuda:1"]]},
}


def node(number, kind, *values, **more):
    return {"id": number, "type": kind, "pos": [number, 7], "widgets_values": list(values), "inputs": [], **more}


def run(workflow, *commands, faster_here=None, file_copy=None):
    """Returns the workflow and the message after each command."""
    files = [{"folder": folder, "name": name, "id": name} for folder, names in CLUSTER_FILES.items() for name in names]
    with mock.patch.object(
        endpoint_state.cluster, "listing", return_value=Listing([{"id": "m", "name": "dev.sft"}], files=files)
    ):
        definitions = {name: {"input": c.INPUT_TYPES()} for name, c in NODE_CLASS_MAPPINGS.items() if "Load" in name}
    definitions.update({name: {"input": {"required": inputs}} for name, inputs in STOCK.items()})
    case = {"definitions": definitions, "workflow": {"links": [], **workflow}, "commands": commands}
    case = json.dumps({**case, "fasterHere": faster_here or {}, "fileCopy": file_copy})
    script = pathlib.Path(__file__).parents[1] / "move_loaders.mjs"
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
        self.assertEqual(there["toast"]["detail"].splitlines(), [
            "UNETLoader (#1) moved. It now loads dev.sft instead of flux/dev.sft. "
            "It no longer uses weight_dtype fp8_e4m3fn.",
            "VAELoaderMultiGPU (#3) moved. It no longer uses device cuda:1.",
        ])  # fmt: skip
        self.assertEqual(summary(back["workflow"]), summary(workflow))

    def test_a_part_that_is_faster_in_comfyui_stays(self):
        loaders = [
            node(1, "UNETLoader", "flux/dev.sft"),
            node(2, "CLIPLoader", "l.sft", "wan"),
            node(3, "VAELoader", "ae.sft"),
        ]
        advised, forced = run({"nodes": loaders}, THERE, ALL, faster_here={"dev.sft": ["vae"]})
        kinds = [n["type"] for n in advised["workflow"]["nodes"]]
        self.assertEqual(kinds, ["DistorchLoadDiffusionModel", "DistorchLoadCLIP", "VAELoader"])
        self.assertIn("VAELoader (#3) stays: its VAE is expected to be faster in ComfyUI.", advised["toast"]["detail"])
        self.assertEqual(forced["workflow"]["nodes"][2]["type"], "DistorchLoadVAE")

    def test_a_workflow_that_the_page_cannot_open_is_restored(self):
        workflow = {**checkpoint_workflow(), "extra": {"abortsAt": "DistorchLoadCheckpoint"}}
        workflow["nodes"][1]["inputs"] = [{"link": slot} for slot in range(3)]
        (result,) = run(workflow, THERE)
        self.assertEqual((result["workflow"], result["toast"]["summary"]), (workflow, "No loader was moved"))

    def test_the_one_time_copy_is_stated(self):
        (moved,) = run(
            checkpoint_workflow(), THERE, faster_here={"all.sft": []}, file_copy="attic can help after a copy"
        )
        self.assertEqual(moved["toast"]["detail"], "all.sft: attic can help after a copy.")

    def test_a_checkpoint_leaves_its_faster_parts_in_comfyui(self):
        workflow = checkpoint_workflow()
        there, again, back, _, forced = run(workflow, THERE, THERE, BACK, THERE, ALL, faster_here={"all.sft": ["vae"]})
        moved, _, local = there["workflow"]["nodes"]
        self.assertEqual(
            (moved["type"], local["type"], local["id"]), ("DistorchLoadCheckpoint", "CheckpointLoaderSimple", 3)
        )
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
            (
                ["text_encoder", "diffusion", "vae"],
                "CheckpointLoaderSimple",
                "its diffusion model is expected to be faster",
            ),
        ):
            (result,) = run(workflow, THERE, faster_here={"all.sft": parts})
            self.assertEqual([n["type"] for n in result["workflow"]["nodes"]], [kind, "Consumer"])
            self.assertIn(text, result["toast"]["detail"])

    def test_names_of_earlier_releases_move_back(self):
        (back,) = run(
            {"nodes": [node(1, "DistorchLoadCLIP", "text_encoders/l.sft", "xxl.sft", "(none)", "(none)", "flux")]}, BACK
        )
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

    def test_a_shared_input_of_a_subgraph_keeps_its_value(self):
        for loader, name, value, kind in (
            ("CLIPLoader", "clip_name", "t5\\xxl.sft", "DistorchLoadCLIP"),
            ("UNETLoader", "unet_name", "flux/dev.sft", "UNETLoader"),  # the cluster calls it dev.sft
        ):
            inner = {"id": "sub", "inputs": [{"name": "file"}], "nodes": [node(2, loader), node(3, "Other")]}
            connect(inner, -10, 2, "COMBO", name)
            connect(inner, -10, 3, "COMBO", name)
            instance = node(1, "sub", value, widgets_values_named={"file": value})
            moved = run({"nodes": [instance], "definitions": {"subgraphs": [inner]}}, THERE)[0]["workflow"]
            self.assertEqual(
                (moved["nodes"], moved["definitions"]["subgraphs"][0]["nodes"][0]["type"]), ([instance], kind)
            )

    def test_reasons_for_loaders_that_stay(self):
        cases = [
            (
                THERE,
                node(1, "VAELoader", "local.sft", title="Mine"),
                "Mine (#1) stays: the cluster has no file local.sft.",
            ),
            (THERE, node(1, "UNETLoader", "krea/dev.sft"), "the cluster has no file krea/dev.sft"),
            (
                THERE,
                node(1, "VAELoader", "old.pth"),
                'only ComfyUI reads. Add the node "Run on the cluster (distorch)"',
            ),
            (THERE, node(1, "UNETLoader", "self_forcing.pt"), "or convert it as the manual describes"),
            (THERE, node(1, "VAELoader", "taesdxl"), "taesdxl needs ComfyUI's own loader"),
            (THERE, node(1, "StyleModelLoader", "redux.sft"), "distorch has no such loader"),
            (THERE, node(1, "GGUFLoaderKJ", "dev.sft", "vace.gguf"), "it merges vace.gguf into the model"),
            (THERE, node(1, "VaeGGUF", "pig.gguf"), "converts the tensors of pig.gguf differently from the cluster"),
            (
                THERE,
                node(1, "DiffusionModelLoaderKJ", "dev.sft", inputs=[{"name": "extra_state_dict", "link": 1}]),
                "extra_state_dict",
            ),
            (BACK, node(1, "DistorchLoadVAE", "remote.sft"), "ComfyUI's VAELoader lists no file remote.sft"),
            (
                BACK,
                node(1, "DistorchLoadVAE", "ae.sft", inputs=[{"name": "allocation", "link": 1}]),
                "input allocation",
            ),
        ]
        for command, loader, reason in cases:
            (result,) = run({"nodes": [loader]}, command)
            self.assertIn(reason, result["toast"]["detail"])
            self.assertEqual(result["workflow"]["nodes"], [loader])


def connect(graph, origin, target, kind, name="clip", origin_slot=0):
    """Adds a link between two nodes. In a subgraph, -10 stands for its inputs and -20 for its outputs."""
    number = len(graph.setdefault("links", [])) + 1
    by_id = {n["id"]: n for n in graph["nodes"]}
    inputs = by_id.get(target, {"inputs": []})["inputs"]
    link = dict(
        id=number, origin_id=origin, origin_slot=origin_slot, target_id=target, target_slot=len(inputs), type=kind
    )
    graph["links"].append(link if "id" in graph else list(link.values()))
    inputs.append({"name": name, "type": kind, "link": number})
    outputs = by_id.get(origin, {}).setdefault("outputs", [])
    outputs += [{"links": []} for _ in range(origin_slot + 1 - len(outputs))]
    outputs[origin_slot]["links"].append(number)


def types_of(result):
    return [n["type"] for n in result["workflow"]["nodes"]]


class GeneratedText(unittest.TestCase):
    def move(self, *nodes, links=(), **more):
        graph = {"nodes": [node(1, "CLIPLoader", "l.sft", "wan"), *nodes], **more}
        for link in links:
            connect(graph, *link)
        return run(graph, ALL)[0]

    def assert_stays(self, result):
        self.assertIn("CLIPLoader (#1) stays: its text encoder generates text", result["toast"]["detail"])
        self.assertEqual((types_of(result)[0], result["toast"]["severity"]), ("CLIPLoader", "success"))

    def test_through_a_lora_and_a_switch(self):
        others = node(2, "LoraLoader"), node(3, "Switch"), node(4, "TextGenerateLTX2Prompt", mode=4)
        self.assert_stays(self.move(*others, links=[(1, 2, "CLIP"), (2, 3, "*"), (3, 2, "*"), (3, 4, "CLIP")]))

    def test_through_set_and_get(self):
        others = node(2, "SetNode", "te"), node(3, "GetNode", "te"), node(4, "TextGenerate")
        self.assert_stays(self.move(*others, links=[(1, 2, "CLIP"), (3, 4, "CLIP")]))

    def test_out_of_one_subgraph_and_into_another(self):
        through = {"id": "through", "inputs": [{"name": "clip"}], "nodes": [node(5, "LoraLoader")]}
        enhancer = {"id": "enhancer", "inputs": [{"name": "clip"}], "nodes": [node(6, "TextGenerate")]}
        for graph, origin, target in ((through, -10, 5), (through, 5, -20), (enhancer, -10, 6)):
            connect(graph, origin, target, "CLIP")
        links = [(1, 2, "CLIP"), (2, 3, "CLIP")]
        self.assert_stays(
            self.move(
                node(2, "through"), node(3, "enhancer"), links=links, definitions={"subgraphs": [through, enhancer]}
            )
        )

    def test_to_an_input_that_is_connected_later(self):
        generator = node(2, "TextGenerate", inputs=[{"name": "clip", "type": "CLIP", "link": None}])
        self.assert_stays(self.move(generator, node(3, "Anything Everywhere")))
        self.assertEqual(types_of(self.move(generator))[0], "DistorchLoadCLIP")

    def test_an_encoder_that_has_moved_already_is_named(self):
        workflow = {"nodes": [node(1, "DistorchLoadCLIP", "l.sft"), node(2, "TextGenerate")]}
        connect(workflow, 1, 2, "CLIP")
        self.assertIn("cannot generate text. Move the loaders back", run(workflow, THERE)[0]["toast"]["detail"])

    def test_another_encoder_moves(self):
        others = node(2, "Render"), node(3, "CLIPLoader", "l.sft", "wan"), node(4, "TextGenerate")
        result = self.move(*others, links=[(1, 2, "CLIP"), (2, 4, "IMAGE", "image"), (3, 4, "CLIP")])
        self.assertEqual(types_of(result), ["DistorchLoadCLIP", "Render", "CLIPLoader", "TextGenerate"])


class OtherPacks(unittest.TestCase):
    def test_the_table_names_inputs_of_the_pack(self):
        file = pathlib.Path(nodes.__file__).parents[1] / "web" / "loaders.json"
        table = json.loads(file.read_text(encoding="utf-8"))
        for name, loader in table["loaders"].items():
            with self.subTest(name), mock.patch.object(endpoint_state.cluster, "listing", return_value=Listing()):
                self.assertLessEqual(set(loader["files"]), set(loader["widgets"]))
                if loader["to"]:
                    inputs = NODE_CLASS_MAPPINGS[loader["to"]].INPUT_TYPES()
                    self.assertLessEqual(set(loader["files"].values()), {*inputs["required"], *inputs["optional"]})

    def test_settings_are_kept_or_named(self):
        workflow = {"nodes": [node(1, "DiffusionModelLoaderKJ", "dev.sft", "default", "fp16", False, "auto", 2)]}
        there, back = run(workflow, THERE, BACK)
        self.assertEqual(there["workflow"]["nodes"][0]["widgets_values"][:2], ["dev.sft", "f16"])
        self.assertTrue(
            there["toast"]["detail"].endswith("moved. It no longer uses sage_attention auto, newer_setting 2.")
        )
        self.assertEqual((summary(back["workflow"]), back["toast"]["detail"]), (summary(workflow), ""))

    def test_an_encoder_of_two_folders(self):
        workflow = {"nodes": [node(1, "LTXAVTextEncoderLoader", "l.sft", "all.sft", "cpu")]}
        there, back = run(workflow, THERE, BACK)
        self.assertEqual(
            summary(there["workflow"]),
            [(1, "DistorchLoadLTXTextEncoder", [1, 7], ["l.sft", "all.sft", "default", 0, ""])],
        )
        self.assertEqual(summary(back["workflow"]), summary(workflow))

    def test_the_output_with_the_name_becomes_a_node(self):
        workflow = {"nodes": [node(1, "Checkpoint Loader with Name (Image Saver)", "all.sft"), node(2, "Saver")]}
        connect(workflow, 1, 2, "STRING", "modelname", origin_slot=3)
        there, back = run(workflow, THERE, BACK)
        loader, _, text = there["workflow"]["nodes"]
        self.assertEqual(
            (len(loader["outputs"]), text["type"], text["widgets_values"]), (3, "PrimitiveString", ["all.sft"])
        )
        self.assertEqual(there["workflow"]["links"], [[1, 3, 0, 2, 0, "STRING"]])
        self.assertEqual((summary(back["workflow"]), back["workflow"]["links"]), (summary(workflow), workflow["links"]))

    def test_multigpu_without_its_pack(self):
        settings = "cuda:0", 4, "cuda:1", "cpu", 0, "cpu", "cuda:1", "", "", True, True
        loaders = [
            node(1, "CheckpointLoaderAdvancedDisTorch2MultiGPU", "all.sft", *settings),
            node(2, "DualCLIPLoaderGGUFDisTorchMultiGPU", "l.sft", "t5/xxl.sft", "flux", "cpu", 0, False, ""),
        ]
        there, back = run({"nodes": loaders}, THERE, BACK)
        self.assertEqual(types_of(there), ["DistorchLoadCheckpoint", "DistorchLoadCLIP"])
        self.assertEqual(there["workflow"]["nodes"][1]["widgets_values"][4], "flux")
        lost = (
            "unet_compute_device cuda:0, unet_virtual_vram_gb 4, unet_donor_device cuda:1, "
            "clip_compute_device cpu, vae_device cuda:1."
        )
        self.assertIn(lost, there["toast"]["detail"])
        self.assertEqual(types_of(back), ["CheckpointLoaderSimple", "DualCLIPLoader"])

    def test_a_missing_loader_that_stays_becomes_the_plain_one(self):
        workflow = {
            "nodes": [
                node(1, "UNETLoaderMultiGPU", "absent.sft", "fp8_e4m3fn", "cuda:1"),
                node(2, "DiffControlNetLoaderMultiGPU", "diff.sft", "cpu"),
            ]
        }
        connect(workflow, 1, 2, "MODEL", "model")
        (result,) = run(workflow, THERE)
        self.assertEqual(
            summary(result["workflow"]),
            [
                (1, "UNETLoader", [1, 7], ["absent.sft", "fp8_e4m3fn"]),
                (2, "DiffControlNetLoader", [2, 7], ["diff.sft"]),
            ],
        )
        self.assertEqual(result["workflow"]["nodes"][1]["inputs"][0]["name"], "model")
        self.assertIn(
            "stays as ComfyUI's UNETLoader: the cluster has no file absent.sft. It no longer uses device cuda:1.",
            result["toast"]["detail"],
        )

    def test_the_plain_loader_gets_the_settings_of_a_missing_one(self):
        _, back = run({"nodes": [node(1, "UNETLoaderMultiGPU", "flux/dev.sft", "fp8_e4m3fn", "cuda:1")]}, THERE, BACK)
        self.assertEqual(summary(back["workflow"]), [(1, "UNETLoader", [1, 7], ["flux/dev.sft", "fp8_e4m3fn"])])

    def test_a_device_selector_is_disconnected(self):
        workflow = {
            "nodes": [node(1, "VAELoaderMultiGPU", "ae.sft", "cuda:0"), node(2, "DeviceSelectorMultiGPU", "cuda:1")]
        }
        connect(workflow, 2, 1, "COMBO", "device")
        (result,) = run(workflow, THERE)
        self.assertEqual((types_of(result), result["workflow"]["links"]), (["DistorchLoadVAE"], []))
        self.assertIn("Its input device is no longer connected.", result["toast"]["detail"])
