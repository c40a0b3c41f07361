# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The loaders' input state_bits."""

from __future__ import annotations

from typing import Any
from unittest import mock

from screens import test_outcome

from comfyui.nodes import nodes
from comfyui.split_model.forwards import outcome
from comfyui.split_model.models import diffusion
from comfyui.split_model.recording import headers
from models import test_recorded


class StateBits(test_recorded.WithBothForms):
    def loaded(self, model: str = "tiny.safetensors", **inputs: str) -> Any:
        with (
            mock.patch.object(headers, "get", return_value={"id": "m1"}),
            mock.patch.multiple(diffusion, _run_loader=self.run_loader, _deployment=lambda *args: self.backend),
        ):
            return nodes.LoadDiffusionModel().load(model, "default", 0.0, "", **inputs)[0]

    def test_it_is_off_in_saved_workflows_and_new_nodes(self) -> None:
        optional = nodes.LoadDiffusionModel.INPUT_TYPES()["optional"]
        self.assertEqual(
            (list(optional)[-3:-1], optional["state_bits"][1]["default"]), (["run_on", "state_bits"], "off")
        )
        self.assertEqual(self.loaded().remote.target.wanted, {})
        self.assertEqual(self.loaded(state_bits="3").remote.target.wanted, {"state_bits": 3})
        with self.refused("state_bits '5' is unknown"):
            self.loaded(state_bits="5")

    def test_recorded_graphs_are_refused(self) -> None:
        self.model = self.loaded(state_bits="3")
        with self.refused("double_block", "cannot use state_bits 3: set state_bits to off"):
            self.sample(self.patched())
        self.assertEqual(self.backend.graphs, [])
        with self.assertRaisesRegex(nodes.ClusterError, "sdxl has no hand-written graph.*state_bits 3"):
            diffusion.load_unknown(self.cluster, mock.Mock(header={"name": "sdxl"}), {"state_bits": 3})

    def test_the_models_of_a_pair_are_deployed_separately(self) -> None:
        info = {"id": "high", "pair": {"first": "high", "second": "low"}}
        self.assertEqual(self.cluster.pair(info, info, {"state_bits": 3}), (info, None))

    def test_the_line_names_the_bits(self) -> None:
        run = outcome.Outcome()
        run.record({**test_outcome.answer([{"node_name": "den", "share": 1}], None), "class": "native/1/bf16+state3"})
        self.assertRegex(run.describe(), "^den 100 %.*; 3 state bits, which change the output$")
