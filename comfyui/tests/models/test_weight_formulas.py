# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A hand-written graph is used only if it gets the patches that ComfyUI's own code would apply.

real/gpu/formula_cases.py compares the results with a real ComfyUI.
"""

from unittest import mock

import comfy.lora
import torch
from comfy.weight_adapter import bypass
from test_lora import QKV, H, LoRAAdapter, pair

from comfyui.nodes import nodes
from comfyui.split_model import lora, recording, refuse
from models import test_recorded
from models.test_recorded import LAYER

COMFYUI_ADAPTER = """
def weight_decompose(weight):
    return weight

def calculate_weight(self, weight):
    return weight_decompose(weight)
"""


def define(source: str, file: str = "/custom_nodes/other/__init__.py", **names) -> dict:
    """Returns the global variables of a source file."""
    exec(compile(source, file, "exec"), names)
    return names


def foreign_function():
    return define("def replacement(*args): pass")["replacement"]


def make_dora(rows: int = 3 * H) -> LoRAAdapter:
    return LoRAAdapter(*pair(2, rows), dora=torch.ones(rows, 1))


class Formulas(test_recorded.WithBothForms):
    def add(self, *patches: dict):
        model = self.model.clone()
        for patch in patches:
            model.add_patches(patch, 0.5)
        return model.clone()

    def assert_reason(self, model, text: str) -> None:
        self.assertRegex("; ".join(refuse.in_patcher(model)), text)

    def assert_hand_written(self, model) -> None:
        self.assertEqual(refuse.in_patcher(model), [])

    def test_order_of_patches_counts(self):
        plain = {QKV: LoRAAdapter(*pair(1))}
        self.assert_reason(self.add(plain, {QKV: make_dora()}), "a DoRA after another patch of double_blocks.0.img")
        self.assert_reason(self.add(plain, {(QKV, (0, H, H)): make_dora(H)}), "a DoRA after")
        self.assert_reason(self.add({QKV: make_dora()}, {QKV: make_dora()}), "a DoRA after")
        norm = "diffusion_model.double_blocks.0.img_attn.norm.key_norm.weight"
        difference = {norm: ("diff", (torch.ones(16),))}
        self.assert_reason(self.add(difference, {norm: ("set", (torch.ones(16),))}), "a replacement after")
        self.assert_hand_written(self.add({QKV: make_dora()}, plain, plain))
        self.assert_hand_written(self.add({(QKV, (0, 0, H)): make_dora(H), (QKV, (0, H, H)): make_dora(H)}))

    def test_own_loader_records_a_dora_after_another_lora(self):
        with self.assertLogs("distorch", "INFO") as logs:
            self.sample(self.add({QKV: LoRAAdapter(*pair(1))}, {QKV: make_dora()}), steps=1)
        self.assertEqual(self.server.forwards, [])
        self.assertIn("recorded graph, because of a DoRA after another patch", "\n".join(logs.output))

    def test_replaced_loaders_mark_their_models(self):
        self.assertFalse(self.model.forms.replaces_loader)
        with mock.patch.object(nodes.LoadDiffusionModel, "_load", return_value=(self.model,)):
            nodes.LoadDiffusionModel().load("tiny", "default", 0, "", instead_of="diffusion_models/tiny")
        self.assertTrue(self.model.forms.replaces_loader)

    def test_replaced_merge_gets_all_patches_even_after_an_earlier_merge(self):
        weight = self.tensors["img_in.weight"]
        model = self.add({LAYER: (weight.flip(0),)}, {LAYER: (weight.flip(1),)})
        model.set_model_patch(test_recorded.squash, "double_block")
        self.sample(model, steps=1)
        source = "def last_only(patches, *args): return original(patches[-1:], *args)"
        last_only = define(source, original=comfy.lora.calculate_weight)["last_only"]
        with mock.patch.object(comfy.lora, "calculate_weight", last_only):
            self.assert_reason(model, "another pack's comfy.lora.calculate_weight")
            self.assert_hand_written(self.model)
            torch.testing.assert_close(self.sample(model, steps=1), self.expected(weight + weight.flip(1) / 2))

    def test_replaced_dora_formula_counts_only_with_a_dora(self):
        names = define(COMFYUI_ADAPTER, comfy.lora.__file__)
        with mock.patch.object(LoRAAdapter, "calculate_weight", names["calculate_weight"], create=True):
            model = self.add({QKV: make_dora()})
            self.assert_hand_written(model)
            names["weight_decompose"] = foreign_function()
            self.assert_reason(model, "another pack's weight_decompose")
            self.assert_hand_written(self.add({QKV: LoRAAdapter(*pair(1))}))

    def test_replaced_adapters(self):
        adapter = LoRAAdapter(*pair(1))
        model = self.add({QKV: adapter})
        with mock.patch.object(LoRAAdapter, "calculate_weight", foreign_function(), create=True):
            self.assert_reason(model, "another pack's LoRAAdapter.calculate_weight")
        with mock.patch.object(adapter, "calculate_weight", foreign_function(), create=True):
            self.assert_reason(model, "calculate_weight of one LoRAAdapter")
        module = mock.Mock(__file__="/custom_nodes/other/__init__.py")
        with mock.patch.dict("sys.modules", other_pack=module):
            subclass = type("Louder", (LoRAAdapter,), {"__module__": "other_pack"})
            self.assert_reason(self.add({QKV: subclass(None, None)}), "another pack's class Louder")
        self.assert_hand_written(model)

    def test_replaced_bypass_formula(self):
        model = bypass.load(self.model, {QKV: LoRAAdapter(*pair(1))}, 0.5).clone()
        self.assert_hand_written(model)
        with mock.patch.object(LoRAAdapter, "h", foreign_function(), create=True):
            self.assert_reason(model, "another pack's LoRAAdapter.h")
            model.remove_injections("bypass_lora")
            self.assert_hand_written(model)

    def test_edited_patches(self):
        edits = {
            "strength": lambda listed: [(listed[0][0] / 2, *listed[0][1:]), listed[1]],
            "order": lambda listed: listed[::-1],
            "adapter": lambda listed: [(0.5, LoRAAdapter(*pair(3)), *listed[0][2:]), listed[1]],
            "tensor": lambda listed: setattr(listed[0][1], "weights", (*pair(3), None, None, None, None)) or listed,
            "removal": lambda listed: [],
        }
        for name, edit in edits.items():
            with self.subTest(name):
                model = self.add({QKV: LoRAAdapter(*pair(1))}, {QKV: LoRAAdapter(*pair(2))})
                self.assert_hand_written(model)
                model.patches[QKV] = edit(model.patches[QKV])
                self.assert_reason(model, "patched without add_patches")

    def test_edit_without_a_new_revision_is_merged_again(self):
        weight = self.tensors["img_in.weight"]
        model = self.add({LAYER: (weight.flip(0),)})
        model.set_model_patch(test_recorded.squash, "double_block")
        self.sample(model, steps=1)
        model.patches[LAYER] = [(1.0, *model.patches[LAYER][0][1:])]
        torch.testing.assert_close(self.sample(model, steps=1), self.expected(weight + weight.flip(0)))

    def test_node_that_asks_for_float32_gets_unrounded_weights(self):
        for layer in self.model.model.diffusion_model.modules():  # This is the default dtype of a known family.
            for name, weight in layer._parameters.items():
                layer._parameters[name] = torch.nn.Parameter(recording.redeclare(weight, torch.bfloat16), False)
        self.model.forms.replaces_loader = True
        weight = self.tensors["img_in.weight"]
        model = self.add({LAYER: (weight.flip(0),)})
        model.set_model_patch(test_recorded.squash, "double_block")
        model.set_model_compute_dtype(torch.float32)
        torch.testing.assert_close(self.sample(model, steps=1), self.expected(weight + weight.flip(0) / 2))
        self.assertEqual(self.model.model.diffusion_model.final_layer.linear.weight.dtype, torch.bfloat16)
        self.assertIsNone(self.model.weight_dtype)
        self.backend.target.wanted = {"dtype": "bf16"}  # A flag has chosen the weights' dtype.
        self.assertIsNone(model.weight_dtype)

    def test_patch_without_a_tensor_only_scales(self):
        model = self.model.clone()
        self.assertEqual(model.add_patches({QKV: (None,)}, 0.0, 1.0), [QKV])
        self.assert_hand_written(model)
        model.add_patches({LAYER: (None,)}, 0.0, 0.5)
        self.assertEqual(refuse.in_patcher(model), ["scaled weights"])

    def test_more_loras_than_a_deployment_takes(self):
        patches = [{QKV: LoRAAdapter(*pair(seed))} for seed in range(lora.MAX_LORAS + 1)]
        self.assert_hand_written(self.add(*patches[1:]))
        self.assert_reason(self.add(*patches), "more than 16 LoRAs")
