# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The weights of other packs, with a deployment that computes its graphs in this process."""

import concurrent.futures
import gc
import json
import operator
import tempfile
import types
import unittest
from unittest import mock

import comfy.model_management as mm
import torch
import torch.nn.functional as F
from local_backend import LocalBackend

from comfyui.cluster.cluster import Target
from comfyui.errors import NeedsLocalModel
from comfyui.nodes import run_on_cluster
from comfyui.nodes import state as nodes_state
from comfyui.split_model import recording
from comfyui.split_model.forwards import runs
from comfyui.split_model.recording import blobs, checksums, deployment, pack_weights
from comfyui.split_model.recording import state as recording_state
from comfyui.split_model.sampling import local_layers
from comfyui.split_model.weights import module_copies, weight_guard
from models.test_recorder import foreign_kernel, noise

WIDTH = 64


def matrix(seed):
    return noise(WIDTH, WIDTH, seed=seed) / 8


def layer(seed):
    made = torch.nn.Linear(WIDTH, WIDTH)
    made.load_state_dict({"weight": matrix(seed), "bias": noise(WIDTH, seed=seed)})
    return made


class Case(unittest.TestCase):
    def setUp(self):
        self.backend, self.uploaded = LocalBackend(), []  # the bytes of each upload
        self.graphs, self.base = self.backend.graphs, matrix(0)
        self.addCleanup(self.graphs.clear)
        self.weight = self.backend.weights("file", {"w": self.base})["w"]
        self.deployment = deployment.Deployment(Target(None, "model"), "diffusion")
        self.deployment.compute = self.backend.compute
        self.deployment._upload = self.upload
        mode = torch.inference_mode()  # as in ComfyUI, where tensors have no version counter
        mode.__enter__()
        self.addCleanup(mode.__exit__, None, None, None)
        gc.collect()

    def upload(self, files):
        self.uploaded.append(sum(t.nbytes for file in files for t in file.tensors.values()))

    def sample(self, patch, between=lambda step: None, steps=3):
        """Checks each step of a patch against the local result. patch takes the model's output and its real input."""
        with self.deployment.running(runs.Run()):
            self.deployment.begin_steps(None)
            for step in range(steps):
                between(step)
                x = noise(1, 2, WIDTH, seed=100 + step)
                got = recording.call(self.deployment, lambda x: patch(F.linear(x, self.weight), x), x)
                torch.testing.assert_close(got, patch(F.linear(x, self.base), x), rtol=0, atol=0)

    def assert_only_x_is_sent(self):
        self.assertEqual({len(graph.inputs) for graph in self.graphs}, {1})
        self.assertEqual(len({graph.digest for graph in self.graphs}), 1)


class Finding(Case):
    def test_weights_are_uploaded_once(self):
        w, half, fp8, bias = matrix(1), matrix(2).half(), matrix(3).to(torch.float8_e4m3fn), noise(WIDTH)
        own, gate, wide = layer(4), torch.nn.Parameter(noise(WIDTH, seed=5)), noise(WIDTH, 2 * WIDTH)
        quantised = (matrix(6) * 99).abs().to(torch.uint8)
        cases = {
            "product": (lambda h, x: h @ w, w.nbytes),
            "read in two layouts": (lambda h, x: h @ w.T @ w, w.nbytes),
            "columns": (lambda h, x: h @ wide[:, WIDTH:], wide.nbytes - 4 * WIDTH),
            "plain bias": (lambda h, x: F.linear(h, w, bias), w.nbytes + bias.nbytes),
            "cast": (lambda h, x: h @ half.to(h), half.nbytes),
            "cast_to": (lambda h, x: h @ torch.empty_like(fp8, dtype=h.dtype).copy_(fp8), fp8.nbytes),
            "dequantised": (lambda h, x: h @ (quantised.float() / 255 - 0.5), w.nbytes),
            "parameter": (lambda h, x: h * gate[None], gate.nbytes),
            "layer on a real input": (lambda h, x: h + own(x), w.nbytes + bias.nbytes),
        }
        for name, (patch, size) in cases.items():
            with self.subTest(name):
                self.graphs.clear(), self.uploaded.clear(), self.deployment.matrix_sides.clear()
                self.sample(patch), self.sample(patch)
                self.assertEqual(self.uploaded, [size])
                self.assert_only_x_is_sent()

    def test_files_depend_only_on_the_content(self):
        def find_files():
            own = layer(1)
            self.sample(lambda h, x: own(h), steps=1)
            return self.graphs.pop().files

        files = find_files()
        self.assertIsNone(recording_state.brought_files.find(files[1]))  # the copies are freed with their last graph
        self.assertEqual(find_files(), files)

    def test_tensors_of_a_prompt_stay_inputs(self):
        own = layer(1)

        def make_patch(seed):
            text, mask = noise(1, WIDTH, WIDTH, seed=seed), matrix(seed + 1)
            return lambda h, x: h @ text[0].T @ own(text) + (h[0, 0] * mask).sum(0)

        self.sample(make_patch(2)), self.sample(make_patch(4))
        self.assertEqual((len(self.uploaded), len({graph.digest for graph in self.graphs})), (1, 1))

    def test_the_matrices_of_another_adapter_are_weights(self):
        for seed in (10, 20):
            adapter = [matrix(seed + i) for i in range(pack_weights.MAX_PROMPT_MATRICES + 1)]
            self.sample(lambda h, x, adapter=adapter: sum(h @ w for w in adapter))
        self.assertEqual({len(graph.inputs) for graph in self.graphs}, {1})

    def test_a_whole_local_model_stays_in_comfyui(self):
        own = layer(1)
        self.sample(lambda h, x: h + local_layers._run_locally(type(own).forward, own, x))
        self.assertEqual(self.uploaded, [])

    def test_refused_layers_run_in_comfyui(self):
        own = layer(1)
        guider = mock.Mock(conds={}, model_patcher=types.SimpleNamespace(forms=self))
        with self.assertLogs("distorch", "WARNING"):
            local_layers.sample_or_fall_back(guider, lambda: self.sample(lambda h, x: h + foreign_kernel(own(x))))
        self.assertEqual((self.uploaded, len(self.graphs)), ([], 3))

    def test_an_interrupt_cancels_the_upload(self):
        own, self.deployment.target.cluster = layer(1), mock.Mock()
        submit = self.deployment.target.cluster.client().threads.submit
        submit.side_effect = lambda *args: (mm.interrupt_current_processing(), concurrent.futures.Future())[1]
        self.addCleanup(mm.interrupted.clear)
        del self.deployment._upload
        with self.assertRaises(mm.InterruptProcessingException):
            self.sample(lambda h, x: own(h))
        self.assertTrue(submit.call_args.args[-1].cancelled.is_set())
        self.deployment._upload = self.upload
        self.sample(lambda h, x: own(h))
        self.assertEqual(len(self.uploaded), 1)

    def test_a_quantised_patch_is_made_only_of_weights(self):
        tensors = {"q": (matrix(1) * 99).abs().to(torch.uint8), "scale": torch.tensor(0.01)}
        brought = blobs.bring(tensors)
        got = recording.call(self.backend, lambda: self.weight + brought["q"].float() * brought["scale"])
        self.assertTrue(torch.equal(got, self.base + tensors["q"].float() * tensors["scale"]))
        self.assertEqual(self.graphs[0].inputs, [])

    def test_small_constant_inputs_are_bundled_until_they_change(self):
        gates, bundler = [noise(WIDTH, seed=i) for i in range(40)], blobs.BundledInputs()
        self.sample(lambda h, x: sum(gates, h), lambda step: step == 3 and gates[0].neg_(), steps=4)
        first, second, third, changed = (bundler.choose(graph, {}) for graph in self.graphs)
        self.assertEqual((first, third, len(second.tensors), len(changed.tensors)), (None, second, 40, 39))


class Changes(Case):
    def test_one_changed_element_makes_a_weight_an_input(self):
        w, own = matrix(1), layer(2)

        def change(step):
            if step >= 2:
                w.numpy()[0, 1] += 1
                own.weight.data[0, 1] += 1

        self.sample(lambda h, x: own(h @ w), change, steps=5)
        self.assertEqual([len(graph.inputs) for graph in self.graphs], [1, 1, 3, 3, 3])
        self.sample(lambda h, x: own(h @ w))
        self.assertEqual((len(self.uploaded), len(self.graphs[-1].inputs)), (2, 2))  # w may be a new prompt's

    def test_a_new_tensor_in_each_step_is_an_input(self):
        state = {}
        self.sample(lambda h, x: h @ state["w"], lambda step: state.update(w=matrix(1 + step)))
        self.assertEqual(len(self.uploaded), 1)

    def test_large_changed_weights_are_uploaded_again(self):
        w = matrix(1)
        with mock.patch.object(pack_weights, "MAX_CHANGING_BYTES", 0):
            self.sample(lambda h, x: h @ w, lambda step: step == 2 and w.neg_(), steps=4)
        self.assertEqual(self.uploaded, [w.nbytes] * 2)

    def test_a_change_between_two_uses(self):
        w = matrix(1)
        self.sample(lambda h, x: h @ w.mul_(2) @ w.mul_(0.5))

    def test_the_checksum_depends_on_order_and_signs(self):
        w = matrix(1)
        variants = (w, w.clone(), w.flip(0), -w, w.T.contiguous())
        self.assertEqual(len({checksums.compute_checksum(t) for t in variants}), 4)

    def test_a_gpu_computes_the_checksum_of_the_cpu(self):
        for count in (1, 6, 2 * checksums.ROW_WORDS, 5 * checksums.ROW_WORDS + 1):
            t = noise(count + 1).bfloat16()[1:]
            self.assertEqual(
                checksums.finish_checksums([t], [checksums.start_checksum(t)]), [checksums.compute_checksum(t)]
            )

    def test_uploaded_copies_leave_the_ram(self):
        own, folder = layer(1), self.enterContext(tempfile.TemporaryDirectory(ignore_cleanup_errors=True))
        self.enterContext(mock.patch("folder_paths.get_temp_directory", return_value=folder, create=True))
        with (
            mock.patch.object(pack_weights, "MIN_SPILLED_BYTES", 0),
            mock.patch.object(recording_state.snapshots.spiller, "submit", operator.call),
        ):
            self.sample(lambda h, x: own(h))
        file = recording_state.brought_files.find(self.graphs[0].files[1])
        self.assertEqual(
            len({t.untyped_storage() for t in (*file.tensors.values(), *(s.data for s in file.snapshots))}), 1
        )
        self.assertEqual(blobs.BroughtFile(file.tensors).digest, file.digest)


class ChangesOnGPU(Case):
    def setUp(self):
        super().setUp()
        self.enterContext(mock.patch.object(checksums, "is_asynchronous", return_value=True))

    def test_a_later_step_waits_for_the_gpu_once(self):
        own = torch.nn.Sequential(layer(1), layer(2))
        with mock.patch.object(checksums, "finish_checksums", wraps=checksums.finish_checksums) as finish:
            self.sample(lambda h, x: own(h), lambda step: finish.reset_mock())
        self.assertEqual(finish.call_count, 1)
        self.assert_only_x_is_sent()

    def test_a_change_takes_effect_in_its_step(self):
        own = layer(1)
        self.sample(lambda h, x: own(h), lambda step: step >= 2 and own.weight.data[0, 1].add_(1), steps=5)
        self.assertEqual(len(self.uploaded), 2)

    def test_a_changed_weight_is_overwritten_after_its_use(self):
        w = matrix(1)
        self.sample(lambda h, x: h @ w @ w.neg_() @ w.neg_(), lambda step: step == 1 and w[0, 1].add_(1))

    def test_a_kernel_that_overwrites_a_changed_weight_is_refused(self):
        w, state = matrix(1), {}

        def patch(h, x):
            w.numpy()[0, 1] = state["step"]
            out = h @ w
            w.numpy()[0, 1] = 0
            return out

        with self.assertRaisesRegex(recording.Refused, r"rewrites a weight of shape \[64, 64\]"):
            self.sample(patch, lambda step: state.update(step=step))


class Guard(Case):
    def watch(self, original, backup=()):
        guard = weight_guard.WeightGuard("MODEL", [backup])
        with guard.uploading(original):
            original.weight.detach().numpy()  # as an upload does
        return guard

    def assert_refused(self, guard, is_last=False):
        self.assertRaisesRegex(NeedsLocalModel, "changed the weight weight of the MODEL", guard.check, is_last)

    def test_each_kind_of_change_is_refused_in_the_next_call(self):
        for name, change in {
            "one element": lambda m: m.weight.data[0, 1].add_(1),
            "NumPy": lambda m: m.weight.detach().numpy()[0, 1:2].fill(1),
            "data": lambda m: setattr(m.weight, "data", matrix(2)),
            "transposed": lambda m: setattr(m.weight, "data", m.weight.data.T),
            "parameter": lambda m: setattr(m, "weight", torch.nn.Parameter(matrix(2))),
            "undone in a call": lambda m: recording.call(self.deployment, lambda: m.weight.neg_().neg_()),
        }.items():
            with self.subTest(name):
                guard = self.watch(original := layer(1))
                guard.check(is_last=True)
                change(original)
                self.assert_refused(guard)

    def test_a_write_through_an_earlier_view_is_refused_at_the_end(self):
        view = (original := layer(1)).weight.detach().numpy()
        guard = self.watch(original)
        view[0, 1] += 1
        self.assert_refused(guard, is_last=True)

    def test_a_refusal_runs_the_node_of_its_kind_once_more(self):
        def read_cache_keys():  # ComfyUI passes None for a connected input
            return [run_on_cluster.RunOnCluster.IS_CHANGED(**{name: None}) for name in ("model", "vae")]

        nodes_state.upload_generations.track("MODEL", guard := self.watch(original := layer(1)))
        model_key, vae_key = read_cache_keys()
        original.weight.neg_()
        for _ in range(2):
            self.assert_refused(guard)
            self.assertEqual(read_cache_keys(), [model_key + 1, vae_key])
        self.watch(original).check(is_last=True)

    def test_clean_weights_are_not_read_again(self):
        first = self.watch(original := layer(1))
        with mock.patch.object(weight_guard, "compute_checksum", side_effect=AssertionError):
            self.watch(original).check(is_last=True)
            first.check(is_last=True)

    def test_comfyui_may_move_and_patch_the_original(self):
        guard = self.watch(original := layer(1), backup := set())
        original.bias.data = original.bias.clone()
        backup.add("weight"), original.weight.neg_()
        guard.check(is_last=True)
        backup.clear(), original.weight.neg_()
        guard.check(is_last=True)


class ModuleCopies(Case):
    def copy(self, original):
        copies = module_copies.Copies("MODEL")
        made = copies.copy(original)
        copies.upload(original, lambda module, t: t.dtype, self.upload)
        self.deployment.surround = copies.redirecting
        return made, copies

    def test_files_share_the_memory_of_the_original(self):
        original, x = torch.nn.Sequential(layer(1), layer(2)), noise(2, WIDTH)
        original[1].weight = original[0].weight
        made, _ = self.copy(original)
        self.assertTrue(torch.equal(recording.call(self.deployment, made, x), original(x)))
        self.assertEqual(len(json.loads(self.graphs[0].text)["weights"]), 3)
        stored = recording_state.brought_files.find(self.graphs[0].files[0]).tensors
        self.assertEqual(stored["0.weight"].data_ptr(), original[0].weight.data_ptr())

    def test_a_captured_layer_has_the_patches_of_its_copy(self):
        original, x = layer(1), noise(2, WIDTH)
        made, _ = self.copy(original)
        made.weight = torch.nn.Parameter(made.weight * 2, requires_grad=False)
        got = recording.call(self.deployment, original, x)
        self.assertTrue(torch.equal(got, F.linear(x, 2 * matrix(1), original.bias)))
        self.assertTrue(torch.equal(original.weight, matrix(1)))

    def test_a_tensor_subclass_is_refused_before_any_upload(self):
        original = torch.nn.Sequential(layer(1))
        original[0]._parameters["weight"] = matrix(1).as_subclass(type("PackedTensor", (torch.Tensor,), {}))
        with self.assertRaisesRegex(NeedsLocalModel, "MODEL has the weight 0.weight of the tensor class PackedTensor"):
            self.copy(original)
        self.assertEqual(self.uploaded, [])
