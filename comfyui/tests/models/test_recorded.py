# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The choice between a family's hand-written graph and a recorded one. Recorded graphs are computed in this process."""

import contextlib
import functools
import json
import threading
from unittest import mock

import case
import server
import torch
from comfy import model_base, model_detection
from local_backend import LocalBackend
from test_lora import LoRAAdapter

from comfyui.cluster.cluster import Target
from comfyui.split_model import recording
from comfyui.split_model.models import diffusion
from comfyui.split_model.recording import headers
from comfyui.split_model.recording.deployment import NoRoom
from comfyui.split_model.sampling import batching, rows

LAYER = "diffusion_model.img_in.weight"


class SmallModel(model_base.DiffusionModel):
    """Two linear layers, with a place for a patch and one for a ControlNet."""

    def forward(self, x, timestep, context, control=None, transformer_options=None, **conditions):
        h = torch.nn.functional.linear(x.flatten(2), self.img_in.weight) + context.mean((1, 2), True)
        for patch in transformer_options.get("patches", {}).get("double_block", []):
            h = patch(h, timestep[0])
        if control is not None:
            h = h + control
        if transformer_options.get("squash") is not None:
            h = h.tanh()
        return torch.nn.functional.linear(h, self.final_layer.linear.weight).reshape(x.shape)


class Backend(LocalBackend):
    """Has the methods of a Deployment."""

    def __init__(self, cluster):
        super().__init__()
        self.target, self.expected = Target(cluster, "recorded"), []
        self.expect, self.running = self.expected.append, lambda *args: contextlib.nullcontext()
        self.setups = []
        self.begin_steps = self.setups.append

    def branch(self, key, stop):
        return self


class Control:
    """A ControlNet on the cluster that is active below a noise level."""

    def __init__(self, weight, start):
        self.weight, self.timestep_range = weight, (start, 0.0)

    def get_control(self, x, sigma):
        if sigma[0] <= self.timestep_range[0]:
            return torch.nn.functional.linear(x.flatten(2), self.weight)
        return None


class LatePatch:
    """A model patch on the cluster, with the attributes of ComfyUI's."""

    sigma_start, models = 0.5, list

    def __init__(self, weight):
        self.weight = weight

    def __deepcopy__(self, memo):
        return self

    def __call__(self, h, sigma):
        return h @ self.weight if sigma <= self.sigma_start else h


class LateRangePatch:
    """The same, with the other form in which ComfyUI's patches keep their schedule."""

    sigma_range, models = (0.5, 0.0), list
    __init__, __deepcopy__ = LatePatch.__init__, LatePatch.__deepcopy__

    def __call__(self, h, sigma):
        return h @ self.weight if sigma <= self.sigma_range[0] else h


def squash(h, sigma):
    return h.tanh()


class WithBothForms(case.Connected):
    def setUp(self):
        super().setUp()
        generator = torch.Generator().manual_seed(1)
        self.tensors = {t["name"]: torch.randn(t["shape"], generator=generator) / 8 for t in server.tensors(True)}
        self.backend = Backend(self.cluster)
        with (
            mock.patch.object(headers, "get", return_value={"id": "m1"}),
            mock.patch.multiple(diffusion, _run_loader=self.run_loader, _deployment=lambda *args: self.backend),
        ):
            self.model = self.load("tiny", "f32")

    def run_loader(self, cluster, file, dtype):
        config = model_detection.model_config_from_unet(self.tensors, "")
        config.set_inference_dtype(dtype, None)
        with mock.patch.object(model_base, "DiffusionModel", SmallModel):
            model = config.get_model(self.tensors, device="meta")
        weights = config.process_unet_state_dict(self.backend.weights("m1", self.tensors))
        model.diffusion_model.load_state_dict(weights, assign=True)
        return model

    def patched(self, patch=squash):
        model = self.model.clone()
        model.set_model_patch(patch, "double_block")
        return model

    def expected(self, first=None):
        """Returns the result of one step with the patch."""
        x = torch.randn(1, 16, 8, 8, generator=torch.Generator().manual_seed(3))
        first = self.tensors["img_in.weight"] if first is None else first
        h = torch.tanh(x.flatten(2) @ first.T + server.condition()[0][0].mean())
        return (x - (h @ self.tensors["final_layer.linear.weight"].T).reshape(x.shape)) / 0.3611 + 0.1159

    def weight_names(self, graph):
        return {name for _, name, *_ in json.loads(graph.text)["weights"]}


class Lookalikes(WithBothForms):
    """The cluster takes the file for FLUX, and ComfyUI's loader finds more in it."""

    def sample_changed(self, change, stored=(), name="tiny"):
        """Samples a model that its loader has changed, and returns the line that names the form."""

        def run_loader(*args):
            model = self.run_loader(*args)
            change(model)
            return model

        with (
            mock.patch.object(headers, "get", return_value={"id": "m1", "tensors": [{"name": n} for n in stored]}),
            mock.patch.multiple(diffusion, _run_loader=run_loader, _deployment=lambda *args: self.backend),
        ):
            model = self.load(name, "f32" if name == "tiny" else "default")
        with self.assertLogs("distorch", "INFO") as logs:
            self.sample(model, steps=1)
        return logs.output[0]

    def test_a_further_weight_is_recorded(self):
        gate = self.backend.weights("m2", {"gate": torch.ones(64, 64)})["gate"]
        form = self.sample_changed(lambda model: model.diffusion_model.register_buffer("gate", gate))
        self.assertIn("recorded graph, because of the unknown weight gate", form)

    def test_a_further_weight_is_refused_in_a_deployment_with_loras(self):
        self.server.deployments["there"]["loras"] = [{"name": "style", "strength": 1.0}]
        gate = self.backend.weights("m2", {"gate": torch.ones(64, 64)})["gate"]
        with self.refused("the unknown weight gate", "would lack the LoRAs of deployment there"):
            self.sample_changed(lambda m: m.diffusion_model.register_buffer("gate", gate), name="there (deployment)")

    def test_a_weight_under_another_name_is_known(self):
        def rename(model):
            layer = model.diffusion_model.img_in
            layer.register_parameter("fused", layer._parameters.pop("weight"))

        self.assertIn("hand-written graph", self.sample_changed(rename))

    def test_a_buffer_counts_only_if_the_file_has_it(self):
        def add(model):
            model.diffusion_model.register_buffer("mark", torch.empty(0))

        self.assertIn("because of the unknown weight mark", self.sample_changed(add, ["model.diffusion_model.mark"]))
        self.assertIn("hand-written graph", self.sample_changed(add, ["watermark"]))

    def test_another_class_is_recorded(self):
        def reclassify(model):
            model.model_config.__class__ = type("Variant", (model_detection.Config,), {})

        self.assertIn("recorded graph, because of the model class Variant", self.sample_changed(reclassify))


class Recorded(WithBothForms):
    def test_each_sampling_chooses_its_form(self):
        plain = self.sample(self.model, steps=1)
        self.assertEqual((len(self.server.forwards), len(self.backend.graphs)), (1, 0))
        with self.assertLogs("distorch", "INFO") as logs, mock.patch("comfyui.cluster.late.show") as show:
            torch.testing.assert_close(self.sample(self.patched(), steps=1), self.expected())
        self.assertEqual((len(self.server.forwards), len(self.backend.graphs)), (1, 1))
        self.assertIn("recorded graph, because of the model patch double_block", logs.output[0])
        self.assertNotIn("recorded graph", show.call_args.args[0])
        self.assertTrue(torch.equal(self.sample(self.model, steps=1), plain))
        self.assertEqual(len(self.server.forwards), 2)

    def test_an_unknown_option_is_recorded(self):
        model = self.model.clone()
        model.model_options["transformer_options"]["squash"] = (True, False)
        with self.assertLogs("distorch", "INFO") as logs:
            torch.testing.assert_close(self.sample(model, steps=1), self.expected())
        self.assertIn("recorded graph, because of the option squash", logs.output[0])
        self.assertEqual(self.server.forwards, [])

    def test_an_unknown_option_with_a_tensor_keeps_the_conditions_together(self):
        self.model.forms.records_apart = True
        for value, graphs in (((True, False), 2), ([torch.ones(2)], 1)):
            model = self.model.clone()
            model.model_options["transformer_options"]["squash"] = value
            self.backend.graphs.clear()
            self.sample(model, cfg=2.0, steps=1)
            self.assertEqual(len(self.backend.graphs), graphs)

    def test_samplings_have_equal_setups_until_a_patch_or_a_shape_changes(self):
        model = self.patched()
        for sampled, options in (
            (model, {}),
            (model, {}),
            (model, {"cfg": 2.0}),
            (model, {"batch": 2}),
            (self.patched(), {}),
        ):
            self.sample(sampled, steps=2, **options)
        self.assertEqual(
            [setup == self.backend.setups[0] for setup in self.backend.setups], [True, True, False, False, False]
        )

    def test_a_patch_that_appears_later_restarts_the_sampling(self):
        def patch_late(apply, args):
            x, sigma, conditions = args
            if sigma[0] < 0.5:
                conditions["transformer_options"]["patches"] = {"double_block": [squash]}
            return apply(x, sigma, conditions)

        restarted, recorded = self.model.clone(), self.patched(lambda h, sigma: h)
        for model in (restarted, recorded):
            model.model_options["model_function_wrapper"] = patch_late
        latent = self.sample(restarted)
        self.assertEqual((len(self.server.forwards), len(self.backend.graphs)), (2, 3))
        self.assertTrue(torch.equal(latent, self.sample(recorded)))

    def test_a_lora_is_merged_from_a_brought_file(self):
        up, down = torch.ones(server.HIDDEN, 2) / 8, torch.ones(2, 64) / 8
        model = self.patched()
        model.add_patches({LAYER: LoRAAdapter(up, down)}, 0.5)
        merged = self.tensors["img_in.weight"] + 0.5 * up @ down
        torch.testing.assert_close(self.sample(model, steps=1), self.expected(merged))
        self.assertEqual([f[:5] for f in sorted(self.backend.graphs[0].files)], ["blob:", "m1"])
        torch.testing.assert_close(self.sample(self.patched(), steps=1), self.expected())

    def test_a_lora_that_the_hand_written_graph_lacks_is_recorded(self):
        model, adapter = self.model.clone(), LoRAAdapter(torch.ones(server.HIDDEN, 2), torch.ones(2, 64))
        adapter.name = "glora"
        model.add_patches({LAYER: adapter})
        with self.assertLogs("distorch", "INFO") as logs:
            self.sample(model.clone(), steps=1)
        self.assertIn("because of the patch of img_in.weight (it is a GLoRA)", logs.output[0])

    def test_a_late_controlnet_is_announced_before_the_first_step(self):
        weight = self.backend.weights("net", {"control.weight": torch.ones(server.HIDDEN, 64) / 64})["control.weight"]
        self.sample(self.model, positive=server.condition(control=Control(weight, 0.5)))
        self.assertEqual(["control.weight" in self.weight_names(g) for g in self.backend.graphs], [False, False, True])
        self.assertEqual([g.digest for g in self.backend.expected], [self.backend.graphs[2].digest])
        self.sample(self.model, positive=server.condition(control=Control(weight, 1.0)))
        self.assertEqual(len(self.backend.expected), 1)

    def test_a_late_model_patch_is_announced_without_calling_other_patches(self):
        weight = self.backend.weights("patch", {"patch.weight": torch.eye(server.HIDDEN)})["patch.weight"]
        calls = []
        counting = functools.partial(lambda h, sigma: calls.append(sigma) or h)  # of another module than LatePatch
        model = self.patched(counting)
        model.set_model_patch(LatePatch(weight), "double_block")
        self.sample(model)
        self.assertEqual(["patch.weight" in self.weight_names(g) for g in self.backend.graphs], [False, False, True])
        self.assertEqual([g.digest for g in self.backend.expected], [self.backend.graphs[2].digest])
        self.assertEqual(len(calls), 3)

    def test_a_patch_with_a_range_of_noise_levels_is_announced(self):
        weight = self.backend.weights("patch", {"patch.weight": torch.eye(server.HIDDEN)})["patch.weight"]
        self.sample(self.patched(LateRangePatch(weight)))
        self.assertEqual([g.digest for g in self.backend.expected], [self.backend.graphs[2].digest])

    def test_large_conditions_are_in_flight_together_unless_patched(self):
        scaled = self.model.clone()
        scaled.model_options["transformer_options"]["rope_options"] = {"scale_x": 2.0}
        batched = self.sample(scaled, cfg=2.0, steps=1)
        self.assertEqual(len(self.backend.graphs), 1)
        with mock.patch.object(batching, "MAX_BATCH_BYTES", 0):
            self.sample(self.patched(), cfg=2.0, steps=1)
            self.assertEqual(len(self.backend.graphs), 2)
            both, compute = threading.Barrier(2, timeout=60), self.backend.compute
            self.backend.compute = lambda graph: (both.wait(), compute(graph))[1]
            torch.testing.assert_close(self.sample(scaled, cfg=2.0, steps=1), batched)
        self.assertEqual(len(self.backend.graphs), 4)

    def test_record_apart_gives_each_row_and_condition_a_forward(self):
        scaled = self.model.clone()
        scaled.model_options["transformer_options"]["rope_options"] = {"scale_x": 2.0}
        batched = self.sample(scaled, cfg=2.0, steps=1, batch=3)
        self.assertEqual(len(self.backend.graphs), 1)  # a prompt without the input keeps one graph
        self.model.forms.records_apart = True
        self.sample(self.patched(), cfg=2.0, steps=1, batch=3)
        self.assertEqual(len(self.backend.graphs), 2)  # a patch may combine rows
        together, compute = threading.Barrier(6, timeout=60), self.backend.compute
        self.backend.compute = lambda graph: (together.wait(), compute(graph))[1]
        with mock.patch.object(rows, "TENSOR_CLASSES", ("Held",)):  # the double's class of conditions
            torch.testing.assert_close(self.sample(scaled, cfg=2.0, steps=1, batch=3), batched)
        self.assertEqual(len({g.digest for g in self.backend.graphs[2:]}), 1)

    def test_methods_outside_a_sampling_are_recorded(self):
        inner = self.model.model.diffusion_model
        self.assertTrue(recording.is_remote(inner.img_in.weight))
        with mock.patch.object(SmallModel, "forward_orig", lambda own, x: x @ own.img_in.weight.T):
            out = inner.forward_orig(torch.ones(1, 64))
        torch.testing.assert_close(out[0], self.tensors["img_in.weight"].sum(1))

    def test_refusals_name_the_fault(self):
        with self.refused("address of a tensor", r"test_recorded.py, line \d+", "use a local MODEL"):
            self.sample(self.patched(lambda h, sigma: h.data_ptr()))
        self.backend.compute = mock.Mock(side_effect=NoRoom("no node has PyTorch"))
        with self.refused("model patch double_block", "no node has PyTorch", "use a local MODEL"):
            self.sample(self.patched())
        self.sample(self.model, steps=1)
