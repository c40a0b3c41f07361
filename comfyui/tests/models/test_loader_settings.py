# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A replaced loader applies ComfyUI's settings and flags, or stays in ComfyUI with a reason.

real/gpu/formula_cases.py compares the results with a real ComfyUI.
"""

import functools
import json
import os
import struct
import sys
import tempfile
import types
import unittest
from unittest import mock

import comfy.model_management as management
import comfy.sd
import folder_paths
import nodes as comfy_nodes
import prompts
import torch
from comfy.hooks import Hook
from prompts import node, plan_of, sampler, unchanged

from comfyui.errors import ClusterError
from comfyui.nodes import loaders, nodes
from comfyui.prompts import moves, settings
from comfyui.prompts.plan import NodeClass
from comfyui.split_model import recording
from comfyui.split_model.recording import loading, storage
from comfyui.split_model.recording.headers import File
from comfyui.workers.planning import loader_host
from comfyui.workers.planning.catalog import Catalog
from models import test_recorded

FP8 = {"stored_as": "fp8_e4m3fn", "dynamic_vram": False}
FILE_INPUTS = {
    "UNETLoader": "unet_name",
    "UNETLoaderDisTorch2MultiGPU": "unet_name",
    "UnetLoaderGGUFAdvanced": "unet_name",
    "DiffusionModelLoaderKJ": "model_name",
    "GGUFLoaderKJ": "model_name",
    "CheckpointLoaderSimple": "ckpt_name",
    "CheckpointLoaderKJ": "ckpt_name",
    "CLIPLoader": "clip_name",
    "VAELoader": "vae_name",
    "VAELoaderKJ": "vae_name",
    "ControlNetLoader": "control_net_name",
    "UpscaleModelLoader": "model_name",
}


def move(name: str, flags: str = "", host: moves.Host = moves.PLAIN_HOST, **inputs) -> moves.Move:
    file = "a.gguf" if "GGUF" in name else "a.safetensors"
    loader = node(name, **{FILE_INPUTS[name]: file}, **inputs)
    return moves.find_moves({"1": loader}, host._replace(flags=frozenset(flags.split())))["1"]


class Settings(unittest.TestCase):
    def assert_inputs(self, expected: dict, name: str, flags: str = "", **inputs) -> None:
        """expected has the inputs that differ from those without settings and flags."""
        with self.subTest(name=name, flags=flags, **inputs):
            changed = move(name, flags, **inputs).node
            plain = move(name).node["inputs"]
            self.assertEqual(dict(changed["inputs"].items() - plain.items()), expected)
            cls = loaders.NODES.get(changed["class_type"], [nodes.LoadDiffusionModel])[0]
            with mock.patch("comfyui.cluster.endpoint.state.cluster"):
                declared = {name for group in cls.INPUT_TYPES().values() for name in group}
            self.assertLessEqual(set(expected), declared, "ComfyUI passes only declared inputs")

    def test_diffusion_models(self):
        self.assert_inputs(FP8, "UNETLoader", weight_dtype="fp8_e4m3fn")
        self.assert_inputs(FP8, "UNETLoader", "fp8_e5m2_unet", weight_dtype="fp8_e4m3fn")
        self.assert_inputs(FP8, "UNETLoader", "fp8_e4m3fn_unet", weight_dtype="default")
        self.assert_inputs({**FP8, "dynamic_vram": True}, "UNETLoader", "fp8_e4m3fn_unet dynamic_vram")
        self.assert_inputs({**FP8, "kernels": "fp8=fastest"}, "UNETLoader", weight_dtype="fp8_e4m3fn_fast")
        self.assert_inputs({**FP8, "dtype": "f32"}, "UNETLoader", "force_fp32", weight_dtype="fp8_e4m3fn")
        self.assert_inputs({"dtype": "f32", "stored_as": "bf16"}, "UNETLoader", "force_fp32 bf16_unet")
        for flag, dtype in (("fp16_unet", "f16"), ("bf16_unet", "bf16"), ("fp32_unet", "f32"), ("fp64_unet", "f32")):
            self.assert_inputs({"dtype": dtype}, "UNETLoader", flag)
        self.assert_inputs({}, "UNETLoader", "bf16_vae fp8_e5m2_text_enc lowvram")
        self.assert_inputs(FP8, "ControlNetLoader", "fp8_e4m3fn_unet")

    def test_encoders_and_vaes(self):
        self.assert_inputs(FP8, "CLIPLoader", "fp8_e4m3fn_text_enc")
        self.assert_inputs({"stored_as": "f32"}, "CLIPLoader", "fp32_text_enc")
        self.assert_inputs({}, "CLIPLoader", "fp16_text_enc force_fp32", device="cpu")
        self.assert_inputs({"dtype": "bf16"}, "VAELoader", "bf16_vae force_fp32")
        self.assert_inputs({"dtype": "f32"}, "VAELoader", "force_fp32 cpu_vae")
        self.assert_inputs({"dtype": "f16"}, "VAELoaderKJ", "bf16_vae", weight_dtype="fp16")
        self.assert_inputs({}, "UpscaleModelLoader", "force_fp32 bf16_vae fp8_e4m3fn_unet")

    def test_each_part_of_a_checkpoint_follows_its_own_flag(self):
        expected = {**FP8, "clip_stored_as": "bf16", "vae_dtype": "f16"}
        self.assert_inputs(expected, "CheckpointLoaderSimple", "fp8_e4m3fn_unet bf16_text_enc fp16_vae")
        self.assert_inputs({"dtype": "bf16"}, "CheckpointLoaderKJ", weight_dtype="bf16")

    def test_other_packs(self):
        chosen = {"weight_dtype": "fp8_e4m3fn", "compute_dtype": "fp16", "sage_attention": "auto"}
        self.assert_inputs({**FP8, "dtype": "f16", "kernels": "attention=fastest"}, "DiffusionModelLoaderKJ", **chosen)
        memory = {"virtual_vram_gb": 4.0, "donor_device": "cpu", "expert_mode_allocations": "x", "eject_models": True}
        self.assert_inputs(FP8, "UNETLoaderDisTorch2MultiGPU", weight_dtype="fp8_e4m3fn", **memory)
        rounding = move("GGUFLoaderKJ", extra_model_name="none", dequant_dtype="target", attention_override="sdpa")
        self.assertEqual(rounding.dropped, ("dequant_dtype target", "attention_override sdpa"))
        self.assertNotIn("kernels", rounding.node["inputs"])

    def test_loader_stays_if_nothing_can_apply_a_setting(self):
        stays = {
            "the flag --fp8_e8m0fnu-unet": move("UNETLoader", "fp8_e8m0fnu_unet"),
            "the setting weight_dtype int4": move("UNETLoader", weight_dtype="int4"),
            "the setting extra_state_dict b.sft": move("DiffusionModelLoaderKJ", extra_state_dict="b.sft"),
            "GGUF file for --fp8_e5m2-unet": move("UnetLoaderGGUFAdvanced", "fp8_e5m2_unet"),
        }
        for text, refused in stays.items():
            self.assertIsNone(refused.node)
            self.assertIn(text, refused.obstacle)

    def test_every_widget_of_the_table_is_decided(self):
        with open(moves.TABLE_FILE, encoding="utf-8") as file:
            table = json.load(file)
        names = {name for widgets in table["multi_gpu"].values() for name in widgets}
        for entry in table["loaders"].values():
            names |= entry["widgets"].keys() - {*entry["files"], "type", entry.get("extra_weights")}
        self.assertEqual([name for name in names if not settings.is_decided(name)], [])

    def test_stock_classes_are_those_that_the_loaders_run(self):
        stock = {name: cls.STOCK for name, (cls, _) in loaders.NODES.items() if cls.STOCK}
        self.assertEqual(moves.STOCK_CLASSES, stock)


class Patches(unittest.TestCase):
    def plan(self, name: str, weight_dtype: str, host: moves.Host = moves.PLAIN_HOST, file: str = "large.safetensors"):
        loader = node("UNETLoader", unet_name=file, weight_dtype=weight_dtype)
        prompt = unchanged(model=loader, patch=node(name, model=["model", 0]), sampler=sampler(model=["patch", 0]))
        with (
            mock.patch.dict(prompts.CLASSES, {name: NodeClass(("MODEL",), is_pure=True)}),
            mock.patch.object(prompts.CATALOG, "describe_host", lambda: host),
        ):
            return plan_of(prompt)

    def test_lora_on_fp8_weights_needs_comfyuis_own_code(self):
        plan = self.plan("LoraLoaderModelOnly", "fp8_e5m2")
        self.assertEqual(plan.find_job().child_prompt["model"]["inputs"]["weight_dtype"], "fp8_e5m2")
        self.assertRegex(str(plan.split), r"node model \(UNETLoader\) .* random numbers .* weight_dtype fp8_e5m2")
        others = {
            "LoraLoaderModelOnly": "default",
            "LoraLoaderBypassModelOnly": "fp8_e5m2",
            "ModelSamplingFlux": "fp8_e5m2",
        }
        for name, weight_dtype in others.items():
            plan = self.plan(name, weight_dtype)
            self.assertIn("sampler", plan.split.nodes)

    def test_lora_on_fp8_weights_counts_behind_another_patch(self):
        prompt = unchanged(
            model=node("UNETLoader", unet_name="large.safetensors", weight_dtype="fp8_e5m2"),
            patch=node("ApplyPatch", model=["model", 0]),
            lora=node("LoraLoader", model=["patch", 0]),
            sampler=sampler(model=["lora", 0]),
        )
        self.assertIn("node model (UNETLoader) stores its weights in fp8", str(plan_of(prompt).split))

    def test_only_a_local_job_with_node_outputs_merges_with_a_replaced_method(self):
        host = moves.Host(find_wrapper=lambda code: "a pack" if code == moves.MERGE_METHOD else "")
        merging = self.plan("LoraLoaderModelOnly", "default", host, "large.ckpt")
        self.assertTrue(merging.find_job().has_unknown_work and merging.needs_worker and prompts.refuse_guest(merging))
        other = self.plan("ModelSamplingFlux", "default", host, "large.ckpt")
        self.assertEqual((other.find_job().samplers, other.find_job().has_unknown_work), ({"sampler"}, False))

    def test_replaced_method_of_the_patcher_counts_only_with_a_lora(self):
        host = moves.Host(find_wrapper=lambda name: "fast-merge" if name == moves.MERGE_METHOD else "")
        merging = self.plan("LoraLoaderModelOnly", "default", host)
        self.assertIn("through code of fast-merge", str(merging.split))
        self.assertEqual(prompts.refuse_guest(merging), str(merging.split))
        self.assertTrue(merging.find_job().has_unknown_work)
        other = self.plan("ModelSamplingFlux", "default", host)
        self.assertLessEqual({"sampler", "decode"}, other.split.nodes)


class ForbiddenPatches(test_recorded.WithBothForms):
    def test_patches_that_the_plan_has_missed_are_refused(self):
        patches = {test_recorded.LAYER: (self.tensors["img_in.weight"],)}
        self.model.forbid_patches(storage.PATCH_OBSTACLE)
        model = self.patched()
        self.sample(model, steps=1)
        with self.refused("random numbers"):
            model.clone().add_hook_patches(Hook(patches, (1.0,)), patches)
        model.add_patches(patches)
        with self.refused("random numbers"):
            self.sample(model, steps=1)


class Wrappers(unittest.TestCase):
    def setUp(self):
        self.folder = os.path.join(os.sep, "comfyui", "custom_nodes")
        self.enterContext(mock.patch.object(folder_paths, "get_folder_paths", return_value=[self.folder]))
        self.stock = type("UNETLoader", (), {"FUNCTION": "load", "load": self.define(comfy.sd.__file__)})
        self.classes = self.enterContext(mock.patch.dict(comfy_nodes.NODE_CLASS_MAPPINGS, UNETLoader=self.stock))

    def define(self, file: str, name: str = "load", module: str = "other"):
        names = {"__name__": module}
        exec(compile(f"def {name}(*args): pass", os.path.join(self.folder, file), "exec"), names)
        return names[name]

    def find_obstacle(self, name: str = "UNETLoader") -> str:
        return move(name, host=Catalog.describe_host()).obstacle

    def test_wrapped_method_names_its_pack(self):
        self.assertEqual(self.find_obstacle(), "")
        self.stock.load = functools.wraps(self.stock.load)(self.define("renamer/__init__.py"))
        self.assertIn("is changed by renamer, whose replacement of UNETLoader", self.find_obstacle())

    def test_a_wrapper_can_declare_only_itself_harmless(self):
        self.stock.load = self.define("timer/__init__.py")
        self.stock.load.DISTORCH_KEEPS_RESULT = True
        self.assertEqual(self.find_obstacle(), "")
        self.stock.load = functools.wraps(self.stock.load)(self.define("renamer/__init__.py"))
        self.assertIn("renamer", self.find_obstacle())

    def test_loader_that_a_second_pack_registers_again_still_moves(self):
        members = {"FUNCTION": "load", "load": self.define("KJNodes/a.py"), "__module__": "kj"}
        members["RELATIVE_PYTHON_MODULE"] = "custom_nodes.collection"
        self.classes["DiffusionModelLoaderKJ"] = type("Loader", (), members)
        with mock.patch.dict(sys.modules, kj=mock.Mock(__file__=os.path.join(self.folder, "KJNodes", "a.py"))):
            self.assertEqual(self.find_obstacle("DiffusionModelLoaderKJ"), "")

    def test_replaced_class(self):
        self.classes["UNETLoader"] = type("Louder", (self.stock,), {"load": self.define("louder.py")})
        self.assertIn("is changed by louder", self.find_obstacle())

    def test_a_packs_own_loader_moves_until_its_base_is_wrapped(self):
        members = {"FUNCTION": "override", "override": self.define("MultiGPU/wrappers.py")}
        members["RELATIVE_PYTHON_MODULE"] = "custom_nodes.MultiGPU"
        self.classes["UNETLoaderDisTorch2MultiGPU"] = type("Override", (self.stock,), members)
        self.assertEqual(self.find_obstacle("UNETLoaderDisTorch2MultiGPU"), "")
        self.stock.load = self.define("renamer/__init__.py")
        self.assertIn("renamer", self.find_obstacle("UNETLoaderDisTorch2MultiGPU"))

    def test_functions_beneath_the_loader(self):
        name = "load_state_dict_guess_config"
        with mock.patch.object(comfy.sd, name, self.define("cache/a.py"), create=True):
            self.assertIn(f"cache, whose replacement of comfy.sd.{name}", self.find_obstacle("CheckpointLoaderSimple"))
            self.assertEqual(self.find_obstacle(), "")
        harmless = self.define("MultiGPU/checkpoint_multigpu.py", f"patched_{name}", "MultiGPU.checkpoint_multigpu")
        with mock.patch.object(comfy.sd, name, harmless, create=True):
            self.assertEqual(self.find_obstacle("CheckpointLoaderSimple"), "")

    def test_wrapper_that_runs_for_both_loaders_is_no_obstacle(self):
        with mock.patch.object(comfy_nodes.VAELoader, "load_vae", self.define("cache/a.py")):
            self.assertEqual(self.find_obstacle("VAELoader"), "")
            self.assertIn("cache", self.find_obstacle("VAELoaderKJ"))

    def test_flags_are_read_for_each_prompt(self):
        args = types.SimpleNamespace(bf16_vae=True, fp16_vae=False, port=8188)
        with (
            mock.patch.dict(sys.modules, {"comfy.cli_args": types.SimpleNamespace(args=args)}),
            mock.patch("comfy.memory_management.aimdo_enabled", True),
        ):
            self.assertEqual(loader_host.read_flags(), {"bf16_vae", "dynamic_vram"})
            args.fp32_unet = True
            self.assertIn("fp32_unet", Catalog.describe_host().flags)


class Rounding(unittest.TestCase):
    def setUp(self):
        self.weight = torch.randn(128, 64, generator=torch.Generator().manual_seed(1))
        self.rounded = self.weight.to(torch.float8_e4m3fn).float()

    def load(self, layer: torch.nn.Module, weight: torch.Tensor, **options) -> torch.Tensor:
        """Loads a weight into a layer that is built as ComfyUI builds those of a diffusion model."""
        with loading.loading(mock.Mock(), torch.float32, storage=storage.Storage(torch.float8_e4m3fn, **options)):
            built = management.unet_dtype()
            self.assertEqual(management.unet_manual_cast(built), torch.float32)
            layer.weight = torch.nn.Parameter(torch.empty(weight.shape, dtype=built), requires_grad=False)
            layer.load_state_dict({"weight": weight})
        return layer.weight

    def test_weights_are_rounded_once(self):
        self.assertTrue(torch.equal(self.load(torch.nn.Module(), self.weight), self.rounded))
        narrow = storage.Storage(torch.float8_e4m3fn).round(self.weight, torch.bfloat16)
        self.assertTrue(torch.equal(narrow.float(), self.rounded))

    def test_dynamic_vram_leaves_small_layers_unrounded(self):
        layer = torch.nn.Module()
        layer.comfy_cast_weights = True
        self.assertTrue(torch.equal(self.load(layer, self.weight[:64], has_dynamic_vram=True), self.weight[:64]))
        self.assertTrue(torch.equal(self.load(layer, self.weight[:65], has_dynamic_vram=True), self.rounded[:65]))
        self.assertTrue(torch.equal(self.load(layer, self.weight[:64]), self.rounded[:64]))

    def read(self, header: dict, choice: str = "fp8_e4m3fn") -> storage.Storage:
        file = File("checkpoints/a.safetensors")
        file.header = {"id": "m1"}
        path = os.path.join(self.enterContext(tempfile.TemporaryDirectory()), "a.safetensors")
        with open(path, "wb") as local:
            text = json.dumps(header).encode()
            local.write(struct.pack("<Q", len(text)) + text)
        with mock.patch.object(folder_paths, "get_full_path", return_value=path):
            return storage.read({"stored_as": choice}, [file])

    def test_linear_layers_of_a_model_with_scales_are_not_rounded(self):
        model, encoder = "model.diffusion_model.a.weight", "text_encoders.t5xxl.a.weight"

        def rounds(header: dict, name: str, cls: type = torch.nn.Linear) -> bool:
            return self.read(header).rounds_layer(cls(4, 4), [recording.weight("m1", name, [4, 4], torch.float32)])

        self.assertTrue(rounds({"a.weight": {}}, "a.weight"))
        self.assertFalse(rounds({"b.comfy_quant": {}}, "a.weight"))
        self.assertFalse(rounds({"__metadata__": {"_quantization_metadata": "{}"}}, "a.weight"))
        self.assertTrue(rounds({"scaled_fp8": {}}, "a.weight", torch.nn.Embedding))
        checkpoint = {model: {}, "text_encoders.t5xxl.transformer.scaled_fp8": {}}
        self.assertEqual([rounds(checkpoint, name) for name in (model, encoder)], [True, False])

    def test_unknown_dtype_is_named(self):
        with self.assertRaisesRegex(ClusterError, "stored_as 'int4' is unknown"):
            self.read({}, "int4")

    def test_file_in_the_chosen_dtype_keeps_its_hand_written_graph(self):
        file = File("diffusion_models/a.safetensors")
        loader = nodes.LoadDiffusionModel()
        for dtype, is_recorded in (("F8_E4M3", False), ("BF16", True)):
            file.header = {"id": "m1", "tensors": [{"name": "a", "dtype": "F8_E4M3"}, {"name": "b", "dtype": dtype}]}
            with (
                mock.patch.object(loading, "path", return_value=file),
                mock.patch.object(loader, "_load", return_value=(mock.Mock(),)) as hand_written,
                mock.patch("comfyui.split_model.models.diffusion.load_unknown") as recorded,
            ):
                loader.load("a.safetensors", "default", 0, "", **FP8)
            self.assertEqual((recorded.called, hand_written.called), (is_recorded, not is_recorded))
