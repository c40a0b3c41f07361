# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Weight hooks, merges and reads of weights. real/classes/weight_cases.py compares them with a real ComfyUI."""

import json
import sys
import types
import unittest
from unittest import mock

import server
import torch
from comfy.hooks import Hook, HookGroup
from comfy.model_patcher import ModelPatcher
from local_backend import LocalBackend

from comfyui.split_model import recording, refuse
from comfyui.split_model.recording import state as recording_state
from comfyui.split_model.weights import exporting
from models import test_recorded
from models.test_recorded import LAYER


class Patches(test_recorded.WithBothForms):
    def setUp(self):
        super().setUp()
        self.weight = self.tensors["img_in.weight"]
        self.difference = self.weight.flip(0)

    def hooked(self, *strengths, **more):
        return server.condition(hooks=HookGroup(Hook({LAYER: (self.difference,)}, strengths)), **more)

    def test_hand_written_forwards_have_the_strength_of_their_step_and_condition(self):
        self.sample(self.model, cfg=2.0, positive=self.hooked(0.0, 1.0, torch.tensor(0.5)))
        found = {
            (int(m["branch"]), int(m["step"])): [u["strength"] for u in json.loads(m["loras"])]
            for m, *_ in self.server.forwards
        }
        self.assertEqual([found[key] for key in sorted(found)], [[0], [1], [0.5], [0], [0], [0]])

    def test_recorded_hook_changes_only_its_sampling(self):
        latent = self.sample(self.patched(), positive=self.hooked(0.5), steps=1)
        torch.testing.assert_close(latent, self.expected(self.weight + self.difference / 2))
        torch.testing.assert_close(self.sample(self.patched(), steps=1), self.expected())
        self.sample(self.model, steps=1)
        self.assertEqual(len(self.server.forwards), 1)

    def test_all_strengths_have_one_graph_whose_inputs_are_predictable(self):
        self.sample(self.patched(), positive=self.hooked(0.0, 1.0, 1.0, 0.5), steps=4)
        self.assertEqual(len({(g.digest, *(i.origin for i in g.inputs)) for g in self.backend.graphs}), 1)

    def test_conditions_with_different_hooks_are_recorded_apart(self):
        model = self.model.clone()
        model.add_patches({LAYER: (self.difference,)}, 0.0, 0.5)
        self.sample(model, cfg=2.0, positive=self.hooked(0.5), steps=1)
        self.assertEqual(sorted(len(g.files) for g in self.backend.graphs), [2, 3])

    def test_tracing_a_late_hook_leaves_its_schedule_alone(self):
        positive = self.hooked(0.1, 0.2, 0.3, 0.4, timestep_start=0.5)
        self.sample(self.patched(), positive=positive)
        self.assertEqual(len(self.backend.expected), 1)
        self.assertEqual(positive[0][1]["hooks"].hooks[0].strength, 0.3)

    def test_hooks_leave_other_patches_merged(self):
        model = self.patched()
        model.add_patches({LAYER: (self.difference,)})
        merged = model.merger.merge(model)
        latent = self.sample(model, positive=self.hooked(0.5), steps=1)
        torch.testing.assert_close(latent, self.expected(self.weight + 1.5 * self.difference))
        self.assertIs(model.merger.merge(model), merged)

    def test_merge_with_local_weights_that_stay_quantised_is_refused(self):
        model, packed = self.patched(), self.weight.as_subclass(type("Packed", (torch.Tensor,), {}))
        model.add_patches({LAYER: [(packed, lambda weight, inplace: weight)]}, 0.5, 0.5)
        with self.refused("local weights of the class Packed"):
            self.sample(model)

    def test_merge_downloads_nothing_and_ignores_the_loaded_clone(self):
        other, model = self.model.clone(), self.patched()
        other.add_patches({LAYER: (self.difference,)})
        other.merger.apply(other)
        model.add_patches(other.get_key_patches(LAYER), 0.25, 0.75)
        torch.testing.assert_close(self.sample(model, steps=1), self.expected(self.weight + self.difference / 4))


class Reads(unittest.TestCase):
    def setUp(self):
        self.real = torch.randn(1 << 16, 8, generator=torch.Generator().manual_seed(1))
        self.fetch = mock.Mock(return_value=self.real)
        self.weight = recording.weight("file", "table", self.real.shape, torch.float32, self.fetch)

    def test_reads_share_one_download(self):
        with torch.inference_mode():
            self.assertEqual(float(self.weight.abs().max()), float(self.real.abs().max()))
            self.weight[3:5, 2].numpy()[:] = 0
            self.assertEqual(self.weight[3:5, 2].tolist(), self.real[3:5, 2].tolist())
        self.assertTrue(self.real[3:5, 2].all())
        self.fetch.assert_called_once()

    def test_cache_is_bounded(self):
        with mock.patch.object(recording_state.downloads._cache, "max_bytes", 1 << 20):
            exporting.download([self.weight, self.weight])
        self.assertEqual(self.fetch.call_count, 2)

    def test_missing_operation_and_own_data_give_real_tensors(self):
        for function in (lambda w: torch.linalg.pinv(w[:9].double()), lambda w: w @ torch.ones(8, 8)):
            with torch.inference_mode():
                found = function(self.weight)
            self.assertIs(type(found), torch.Tensor)
            torch.testing.assert_close(found, function(self.real))

    def test_only_linear_algebra_on_an_activation_is_computed_here(self):
        backend = LocalBackend({"file": {"table": self.real}})
        found = recording.call(
            backend, lambda x: torch.linalg.eigh(self.weight[:8] * x)[0] * self.weight[0], torch.ones(8)
        )
        torch.testing.assert_close(found, torch.linalg.eigh(self.real[:8])[0] * self.real[0])
        with self.assertRaisesRegex(recording.Refused, "the operation aten.cholesky_inverse"):
            recording.call(backend, lambda x: torch.cholesky_inverse(self.weight[:8] * x), torch.ones(8))

    def test_hand_written_sampling_downloads_no_large_weight(self):
        with recording_state.downloads.forbidden(), self.assertRaisesRegex(recording.Refused, "the weight table"):
            self.weight.tolist()

    def test_overlapping_samplings_allow_downloads_when_both_have_ended(self):
        first, second = recording_state.downloads.forbidden(), recording_state.downloads.forbidden()
        first.__enter__()
        with second:
            first.__exit__(None, None, None)
            self.assertFalse(recording_state.downloads.can_download([]))
        self.assertTrue(recording_state.downloads.can_download([]))

    def test_a_refusal_in_another_node_has_the_documented_type(self):
        with self.assertRaises(recording.Refused) as raised, torch.inference_mode():
            self.weight.add_(1)
        kind = type(raised.exception)
        self.assertEqual((kind.__module__, kind.__qualname__), ("builtins", "DistorchNeedsLocalModel"))

    def test_local_model_gets_real_weights(self):
        exporting.install()
        module = torch.nn.Linear(1, 1)
        module.device = None
        local = ModelPatcher(module, "cpu", "cpu")
        local.add_patches(exporting.share_progress({"weight": [(self.weight, id)]}))
        ((_, [(weight, _)], *_),) = local.patches["weight"]
        self.assertIs(type(weight), torch.Tensor)
        self.assertTrue(torch.equal(weight, self.real))

    def test_refusal_names_the_node_of_the_code_or_else_the_running_node(self):
        prompt = {"3": {"class_type": "KSampler"}, "7": {"class_type": "Patch"}}
        running = mock.Mock()
        running.PromptServer.instance.configure_mock(
            last_node_id="3", **{"prompt_queue.currently_running": {0: (0, "", prompt)}}
        )
        with mock.patch.dict(
            sys.modules, server=running, nodes=types.SimpleNamespace(NODE_CLASS_MAPPINGS={"Patch": Reads})
        ):
            self.assertRegex(str(recording.Refused("it")), r"line \d+, of node 7, Patch\)")
            self.assertIn("(node 3, KSampler)", str(refuse.cannot_copy()))
            running.PromptServer.instance.last_node_id = None  # a prompt without a client id
            running.global_progress_registry.nodes = {
                k: {"state": mock.Mock(value=v)} for k, v in (("3", "running"), ("7", "finished"))
            }
            sys.modules["comfy_execution.progress"] = running
            self.assertIn("(node 3, KSampler)", str(refuse.cannot_copy()))
