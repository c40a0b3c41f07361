# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The loader's precision, and the nodes and switches that choose the cluster's kernels."""

from __future__ import annotations

import json
import sys
import types
from typing import Any
from unittest import mock

import case
import server
import test_workflows
import torch

from comfyui.nodes import nodes
from models import test_speed

SLOW = "precision exact takes about 2.4 times as long"


class Precision(case.Connected):
    def setUp(self) -> None:
        super().setUp()
        self.specs: list[dict[str, Any]] = []
        self.attention = sys.modules["comfy.ldm.modules.attention"]
        self.enterContext(mock.patch.dict(vars(self.attention), attention_pytorch=test_speed.attention_pytorch))
        self.args = types.SimpleNamespace(fast=[])
        self.addCleanup(sys.modules.pop, "comfy.cli_args")
        sys.modules["comfy.cli_args"] = types.SimpleNamespace(args=self.args)  # type: ignore[assignment]
        client = self.cluster.client()
        self.send = client.send
        self.enterContext(mock.patch.object(client, "send", self.answer))

    def answer(self, method: str, path: str, body: dict[str, Any], *rest: Any) -> Any:
        """Adds the route for shared deployments to the fake cluster."""
        spec = body.get("spec", body)
        if path.partition("?")[0] != "/v1/deployments":
            return self.send(method, path, body, *rest)
        self.specs.append(spec)
        self.server.deployments[body["name"]] = spec
        return {"name": body["name"]}

    def loaded(self, model: str = "tiny.safetensors", **inputs: str) -> Any:
        return nodes.LoadDiffusionModel().load(model, inputs.pop("dtype", "default"), 0.0, "", **inputs)[0]

    def asked(self, model: Any) -> dict[str, str]:
        """Samples, and returns what the cluster was asked for beside the model and its size."""
        self.sample(model, steps=1)
        return {name: value for name, value in self.specs[-1].items() if name not in ("model", "workload")}

    def notices(self, model: Any) -> list[str]:
        with self.assertLogs(level="INFO") as logs:
            self.sample(model, cfg=2.0)
        return [r.getMessage().removeprefix("distorch: ") for r in logs.records if r.levelname == "WARNING"]

    def test_new_nodes_and_templates_are_like_comfyui_and_old_prompts_are_exact(self) -> None:
        for node in (nodes.LoadDiffusionModel, nodes.Plan):
            self.assertEqual(node.INPUT_TYPES()["optional"]["precision"][1]["default"], "comfyui")
        for name in test_workflows.names("api", ".json"):
            prompt = test_workflows.read("api", name + ".json").values()
            found = [n["inputs"] for n in prompt if n["class_type"] in ("DistorchLoadDiffusionModel", "DistorchPlan")]
            self.assertEqual({inputs["precision"] for inputs in found}, {"comfyui"}, name)
        self.assertEqual(self.asked(self.loaded()), {})
        self.assertEqual(self.asked(self.loaded(precision="comfyui")), {"precision": "comfyui"})
        with self.refused("precision 'fast' is unknown"):
            self.loaded(precision="fast")

    def test_nodes_choose_the_kernels_of_their_own_model(self) -> None:
        def sage(m: Any) -> None:
            test_speed.set_override(m, test_speed.get_sage_func())

        def pytorch(m: Any) -> None:
            m.set_model_optimized_attention(test_speed.attention_pytorch)

        dequantised = "int8=reference,fp8=reference,mxfp8=reference,nvfp4=reference"
        cases: list[tuple[dict[str, str], test_speed.Node, dict[str, str]]] = [
            ({}, sage, {"kernels": "attention=fastest"}),
            (
                {},
                lambda m: test_speed.patch_forward(m, test_speed.wan_sageattn_forward),
                {"kernels": "attention=fastest"},
            ),
            ({"kernels": "norm=kitchen"}, sage, {"kernels": "norm=kitchen,attention=fastest"}),
            ({"kernels": "attention=reference"}, sage, {}),
            ({"precision": "comfyui"}, pytorch, {"kernels": "attention=reference"}),
            ({}, pytorch, {}),
            ({"precision": "fastest"}, pytorch, {"kernels": "attention=reference"}),
            ({}, lambda m: m.set_model_compute_dtype(torch.float32), {"dtype": "f32"}),
            ({"dtype": "bf16"}, lambda m: m.set_model_compute_dtype(torch.float32), {}),
            ({"precision": "comfyui"}, lambda m: m.set_model_compute_dtype(torch.float16), {"kernels": dequantised}),
        ]
        for inputs, node, added in cases:
            with self.subTest(json.dumps([inputs, added])):
                loaded = self.loaded(**inputs)
                changed = loaded.clone()
                node(changed)
                self.assertEqual(self.asked(changed.clone()), {**inputs, **added})
                self.assertEqual(self.asked(loaded), inputs)

    def test_switches_count_only_like_comfyui(self) -> None:
        self.attention.optimized_attention = types.SimpleNamespace(__name__="attention_comfy_kitchen_int8")
        self.args.fast = [types.SimpleNamespace(value="fp8_matrix_mult")]
        self.assertEqual(self.asked(self.loaded()), {})
        self.assertEqual(self.asked(self.loaded(precision="comfyui"))["kernels"], "attention=fastest,fp8=fastest")

    def test_only_choices_that_did_not_run_are_reported(self) -> None:
        model = self.loaded().clone()
        test_speed.set_override(model, test_speed.get_sage_func())
        model.set_model_compute_dtype(torch.bfloat16)
        self.server.told["class"] = "torch/2/x/bf16/flash+attention=lib"
        self.assertEqual(self.notices(model), [])
        self.server.told["class"] = "native/1/f32"
        line = "the cluster uses its own kernels (native/1/f32) instead of SageAttention, compute dtype bf16"
        self.assertEqual(self.notices(model), [line])

    def test_one_line_says_that_exact_is_much_slower(self) -> None:
        describe = server.Server.deployment
        with mock.patch.object(
            server.Server, "deployment", lambda *args: {**describe(*args), "notes": ["other", SLOW]}
        ):
            self.assertEqual(self.notices(self.loaded()), [SLOW + "; set precision to comfyui in the loader"])

    def test_a_deployment_keeps_its_precision(self) -> None:
        with self.assertLogs(level="INFO") as logs:
            model = self.loaded("there (deployment)", precision="comfyui")
        self.assertIn("deployment there has precision exact", logs.output[-1])
        self.sample(model, steps=1)
        self.assertEqual(self.specs, [])
        with self.refused("already loaded", "kernels"):
            self.loaded("there (deployment)", kernels="fp8=fastest")
