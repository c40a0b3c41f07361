# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The recorder, with a backend that computes its graphs in this process."""

import concurrent.futures
import contextlib
import copy
import ctypes
import gc
import json
import re
import threading
import unittest
from unittest import mock

import comfy_kitchen
import torch
import torch.nn.functional as F
from local_backend import LocalBackend

from comfyui.cluster.cluster import Target
from comfyui.split_model import recording
from comfyui.split_model.recording import ahead, blobs, deployment
from comfyui.split_model.weights import merging

OTHER_DEVICE = torch.device("meta")  # stands for ComfyUI's GPU


def noise(*shape, seed=0):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


class Block(torch.nn.Module):
    def __init__(self, width):
        super().__init__()
        self.norm, self.qkv, self.out = (
            torch.nn.LayerNorm(width),
            torch.nn.Linear(width, 3 * width),
            torch.nn.Linear(width, width),
        )

    def forward(self, x, context):
        q, k, v = self.qkv(self.norm(torch.cat([context, x], 1))).unflatten(2, (3, 2, -1)).permute(2, 0, 3, 1, 4)
        mixed = F.scaled_dot_product_attention(q[:, :, -x.shape[1] :], k, v).transpose(1, 2).flatten(2)
        x = x + F.gelu(self.out(mixed))
        x[:, :1] *= 0.5
        return x


class Model(torch.nn.Module):
    """Six blocks of attention between a convolution and a linear layer."""

    def __init__(self, width=64):
        super().__init__()
        self.first, self.last = torch.nn.Conv2d(4, width, 2, 2), torch.nn.Linear(width, 16)
        self.blocks = torch.nn.ModuleList(Block(width) for _ in range(6))
        self.load_state_dict({k: noise(*t.shape, seed=i) / 8 for i, (k, t) in enumerate(self.state_dict().items())})

    def forward(self, x, context, skip=()):
        x = self.first(x).flatten(2).transpose(1, 2)
        for i, block in enumerate(self.blocks):
            x = x if i in skip else block(x, context)
        return self.last(x)


def remote_twin(model, file):
    twin = copy.deepcopy(model)
    twin.load_state_dict(
        {k: recording.weight(file, k, t.shape, t.dtype) for k, t in model.state_dict().items()}, assign=True
    )
    return twin


def operations(graph):
    parsed = json.loads(graph.text)
    return [parsed["calls"][op[0]]["op"] for op in parsed["ops"]]


@torch.library.custom_op("distorch_tests::double", mutates_args=())
def foreign_kernel(x: torch.Tensor) -> torch.Tensor:
    return x * 2


class Case(unittest.TestCase):
    def setUp(self):
        self.real = noise(8, 8, seed=9)
        self.backend = LocalBackend()
        self.w = self.backend.weights("file", {"layer.weight": self.real})["layer.weight"]

    def call(self, function, *args):
        return recording.call(self.backend, function, *args)

    def assert_like_local(self, function, graphs=1):
        """function takes a weight."""
        torch.manual_seed(1)
        with torch.inference_mode():
            want = function(self.real)
        torch.manual_seed(1)
        before = len(self.backend.graphs)
        got = self.call(function, self.w)
        self.assertNotIsInstance(got, type(self.w))
        torch.testing.assert_close(got, want, rtol=0, atol=0)
        self.assertEqual(len(self.backend.graphs) - before, graphs)


class Recording(Case):
    def test_model_is_bit_identical_and_its_graph_is_the_same_in_every_step(self):
        model = Model()
        self.backend.files["model"] = model.state_dict()
        for step, x in enumerate([torch.zeros(1, 4, 64, 64), noise(1, 4, 64, 64)]):
            twin = remote_twin(model, "model")
            with torch.inference_mode():
                self.assertTrue(torch.equal(self.call(twin, x, noise(1, 3, 64)), model(x, noise(1, 3, 64))), step)
        first, second = self.backend.graphs
        self.assertEqual(first.digest, second.digest)
        self.assertEqual(recording.trace(twin, x, noise(1, 3, 64)).digest, first.digest)
        self.assertEqual(operations(first).count("scaled_dot_product_attention.default"), 6)
        self.assertEqual(len(first.outputs), 1)

    def test_node_may_give_a_linear_layer_another_dtype_than_its_weights(self):
        x = noise(3, 8).half()
        with torch.inference_mode():
            projected = F.linear(x, self.w)
        self.assertTrue(torch.equal(self.call(torch.clone, projected), F.linear(x.float(), self.real)))

    def test_real_tensors_alone_need_no_backend(self):
        self.assertEqual(self.call(lambda: torch.ones(2) + 1).tolist(), [2, 2])
        self.assertEqual(self.backend.graphs, [])

    def test_patterns_of_model_code(self):
        def writes_into_real(w):
            out = torch.empty(3, 8)
            row = out[2]
            out[:2] = noise(2, 8) @ w
            row.fill_(1)
            out += 1
            return out * row

        def changes_input_later(w):
            x = noise(2, 8)
            first = x @ w
            x += 1
            return first + x @ w

        def changes_layout(w):
            y = noise(2, 8) @ w
            return y.unsqueeze_(0).transpose_(0, 1) + 1

        def uses_masks(w):
            y, mask = noise(4, 8) @ w, torch.tensor([True, False, True, False])
            y[mask] = y[~mask] * 2
            y[y > 1] = 0
            y[:, torch.tensor([1, 5])] = 3.0
            return y[mask]

        def draws(w):
            y = noise(2, 8) @ w
            return y + torch.randn_like(y) + torch.empty_like(y).normal_() + F.dropout(y, 0.5, False)

        def rotates(w):
            z = torch.view_as_complex((noise(2, 8) @ w).view(2, 4, 2))
            return torch.view_as_real(z.conj() * torch.polar(torch.ones(4), noise(4)).conj() * 1j)

        def adds_to_repeated_weight(w):
            y = w.repeat(2, 1)
            y += noise(16, 8)
            return y

        patterns = [writes_into_real, changes_input_later, changes_layout, uses_masks, draws, rotates]
        patterns += [
            adds_to_repeated_weight,
            lambda w: torch.einsum("ab->ba", w)[1:3],
            lambda w: noise(8).type_as(w).expand_as(w) * w,
        ]
        patterns += [lambda w: torch.stack([w * 1, w * 1.0, w * 0.0, w * -0.0]).view(torch.int32)]
        patterns += [
            lambda w: torch.cat(torch.broadcast_tensors(noise(8), w)).half().masked_fill(noise(8) > 0, -torch.inf)
        ]
        for pattern in patterns:
            with self.subTest(pattern.__name__):
                self.assert_like_local(pattern)

    def test_reads_end_a_graph(self):
        def written(w, read):
            total = torch.zeros(())
            total += (noise(8) @ w).sum()
            return read(total) * (w * noise(8))

        reads = [
            float,
            lambda t: t.item(),
            lambda t: t.tolist(),
            lambda t: float(t.numpy()),
            lambda t: torch.tensor([t]),
        ]
        for i, read in enumerate(reads):
            with self.subTest(i):
                self.assert_like_local(lambda w, read=read: read((noise(8) @ w).sum()) * (w * noise(8)), graphs=2)
                self.assert_like_local(lambda w, read=read: written(w, read), graphs=2)

    def test_kernels_of_comfy_kitchen_are_recorded_in_their_eager_form(self):
        def rope(w):
            q, k = ((noise(1, 2, 3, 8, seed=seed) @ w) for seed in (1, 2))
            for _ in range(2):  # the second time repeats the operations of the first
                q, k = comfy_kitchen.apply_rope(q, k, noise(1, 1, 3, 4, 2, 2))
                comfy_kitchen.rms_rope_(q, k, noise(1, 1, 3, 4, 2, 2), w[0])
            return q + k

        for _ in range(2):
            self.assert_like_local(rope)
        self.assertEqual(*(g.text for g in self.backend.graphs))

    def test_zeros_are_not_sent(self):
        self.assert_like_local(lambda w: torch.cat([torch.zeros(4096, 8), w]) + torch.zeros(8, 4104).t())
        self.assertEqual(self.backend.graphs[0].inputs, [])

    def test_equal_inputs_are_sent_once(self):
        def rotate(w):
            tables = noise(2, 128, 1, 8)
            for layer in range(6):
                w = w * tables[layer % 2].cos()  # each layer builds one of two tables again
            return w

        self.assert_like_local(rotate)
        self.assertEqual(len(self.backend.graphs[0].inputs), 2)

    def test_a_mask_of_equal_planes_is_sent_once(self):
        def masked(w, last):
            mask = torch.ones(2, 512, 64, 8)
            mask[..., 3:5, 2:4] = 0.0
            mask[1, 511, 4, 3] = last
            return mask * w[0]

        for last, planes in ((0.0, 1), (-0.0, 1024), (0.5, 1024)):
            self.assert_like_local(lambda w, last=last: masked(w, last))
            self.assertEqual([given.data.numel() for given in self.backend.graphs[-1].inputs], [planes * 64 * 8 * 4])

    def test_a_kernel_may_fill_an_empty_tensor_by_its_address(self):
        def fills(w):
            out, values = torch.empty(2, 8), noise(8)
            ctypes.memmove(out[1].data_ptr(), values.data_ptr(), values.nbytes)
            return out[1] @ w

        self.assert_like_local(fills)

    def test_state_returns_with_the_result_and_is_logged(self):
        cache = {}

        def step(x):
            y = x @ self.w
            cache["old"], old = y.repeat(1 << 18, 1), cache.get("old")
            return y if old is None else y + old[:1]

        with self.assertLogs("distorch") as logged:
            self.call(step, noise(1, 8))
        self.assertIn("8 MB", logged.output[0])
        self.assertFalse(recording.is_remote(cache["old"]))
        self.assertTrue(torch.equal(self.call(step, noise(1, 8)), noise(1, 8) @ self.real * 2))

    def test_garbage_is_no_output(self):
        def step():
            cycle = [noise(8) @ self.w]
            cycle.append(cycle)
            return cycle[0] + 1

        self.assertEqual(len(recording.trace(step).outputs), 1)

    def test_calls_nest(self):
        other = LocalBackend(self.backend.files)

        def outer(backend):
            return recording.call(backend, torch.matmul, noise(8) @ self.w, self.w) @ self.w

        for backend, graphs in ((self.backend, 1), (other, 3)):
            self.assertTrue(torch.equal(self.call(outer, backend), noise(8) @ self.real @ self.real @ self.real))
            self.assertEqual(len(self.backend.graphs), graphs)
        self.assertEqual(len(other.graphs), 1)

    def test_threads_record_apart(self):
        barrier = threading.Barrier(2)

        def step(seed):
            y = noise(8, seed=seed) @ self.w
            barrier.wait(60)
            return y + 1

        with concurrent.futures.ThreadPoolExecutor(2) as threads:
            for seed, got in enumerate(threads.map(lambda seed: self.call(step, seed), range(2))):
                self.assertTrue(torch.equal(got, noise(8, seed=seed) @ self.real + 1))
        self.assertEqual(len({g.digest for g in self.backend.graphs}), 1)

    def test_interrupt_leaves_no_state(self):
        cache = []

        def interrupted():
            cache.append(noise(8) @ self.w)
            raise KeyboardInterrupt

        with self.assertRaises(KeyboardInterrupt):
            self.call(interrupted)
        self.assertFalse(recording.is_recording())
        self.assertTrue(gc.isenabled())
        self.assertEqual(torch._C._len_torch_dispatch_stack(), 0)
        self.assertTrue(torch.equal(self.call(lambda: cache[0] + 1), noise(8) @ self.real + 1))


class Weights(Case):
    def test_moves_between_devices_do_not_show(self):
        def cast_to(w, dtype, device):
            return torch.empty_like(w, dtype=dtype, device=device).copy_(w, non_blocking=True)

        def merged(w):
            w += 1
            return w

        for here, moved in (
            (lambda w: w @ w, lambda w: (w.to(OTHER_DEVICE) @ w.to(OTHER_DEVICE).detach()).cpu()),
            (lambda w: w @ w, lambda w: cast_to(w, None, OTHER_DEVICE) @ w),
            (lambda w: w.half() * 2, lambda w: cast_to(w, torch.half, OTHER_DEVICE) * 2),
            (lambda w: merged(w.to(copy=True)), lambda w: merged(cast_to(w, None, OTHER_DEVICE))),
            (lambda w: (w * noise(8)).exp(), lambda w: (w * noise(8)).to(OTHER_DEVICE).exp()),
        ):
            self.assertEqual(recording.trace(moved, self.w).text, recording.trace(here, self.w).text)
        self.assertEqual(self.call(lambda: self.w.to(OTHER_DEVICE) * torch.tensor(2.0)).device, OTHER_DEVICE)

    def test_modules_move_cast_and_copy(self):
        layer = torch.nn.Linear(8, 8, bias=False)
        layer.load_state_dict({"weight": self.w}, assign=True)
        twin = copy.deepcopy(layer.to(OTHER_DEVICE))
        self.assertEqual((twin.weight.device, isinstance(twin.weight, torch.nn.Parameter)), (OTHER_DEVICE, True))
        self.assertEqual(operations(recording.trace(twin.cpu(), noise(8))), ["linear.default"])
        self.assertTrue(
            torch.equal(self.call(twin.double(), noise(8).double()), F.linear(noise(8).double(), self.real.double()))
        )
        self.assertEqual(layer.weight.dtype, torch.float32)

    def test_expanded_tensors_move_with_the_model_and_stay_expanded(self):
        layer = torch.nn.Module()
        layer.weight = torch.nn.Parameter(torch.zeros(()).expand(8, 8), requires_grad=False)
        layer.register_buffer("positions", torch.arange(8).expand(4, 8))
        merger = merging.Merger(self.backend)
        merger.move(layer, OTHER_DEVICE)
        moved = [(t.device, t.shape, t.stride()) for t in (layer.weight, layer.positions)]
        self.assertEqual(moved, [(OTHER_DEVICE, (8, 8), (0, 0)), (OTHER_DEVICE, (4, 8), (0, 1))])
        merger.restore()
        self.assertEqual(layer.positions[3].tolist(), list(range(8)))

    def test_redeclare_folds_a_cast_into_the_declaration(self):
        part = recording.redeclare(self.w[2:].t(), torch.bfloat16)
        self.assertTrue(torch.equal(self.call(lambda: part * 2), self.real[2:].t().bfloat16() * 2))
        self.assertEqual(json.loads(self.backend.graphs[0].text)["weights"], [[0, "layer.weight", "bfloat16", [8, 8]]])
        self.assertNotIn("_to_copy.default", operations(self.backend.graphs[0]))

    def test_small_weights_are_read_without_a_forward(self):
        w = recording.weight("file", "scale", (8, 8), torch.float32, lambda: self.real)
        self.assertEqual((w * 2)[1].tolist(), (self.real * 2)[1].tolist())

    def test_brought_files(self):
        up, alpha = noise(8, 8, seed=3), torch.tensor(2.0)
        brought = self.backend.bring({"up": up, "alpha": alpha})
        self.assertIs(brought["alpha"], alpha)
        self.assertTrue(torch.equal(self.call(torch.add, self.w, brought["up"]), self.real + up))
        self.assertRegex(self.backend.graphs[0].files[1], "^blob:[0-9a-f]{64}$")

    def test_a_file_is_hashed_again_only_if_its_tensors_change(self):
        tensors = {"up": noise(8, 8, seed=4).t()}
        with mock.patch.object(blobs.uploads.hashlib, "sha256", wraps=blobs.uploads.hashlib.sha256) as digest:
            brought = [self.backend.bring(tensors), self.backend.bring(dict(tensors))]
            self.assertEqual(digest.call_count, 1)
            tensors["up"].neg_()
            brought.append(self.backend.bring(tensors))
        for weights in brought:
            self.call(torch.add, self.w, weights["up"])
        first, again, changed = (graph.files[1] for graph in self.backend.graphs)
        self.assertEqual(first, again)
        self.assertNotEqual(first, changed)


class Refusals(Case):
    def test_refusals_name_the_cause_and_the_line(self):
        def reads_often(w):
            for _ in range(3):
                float((noise(8) @ w).sum())

        large = recording.weight("file", "table", (1024, 1024), torch.float32)
        for function, cause, offset in (
            (lambda w: w[0].add_(1), "a write into the weight layer.weight", 0),
            (lambda w: w.data.copy_(noise(8, 8)), "a write into the weight layer.weight", 0),
            (lambda w: foreign_kernel(w), "the kernel distorch_tests::double", 0),
            (lambda w: w.data_ptr(), "takes the address", 0),
            (lambda w: w.untyped_storage().data_ptr(), "takes the address", 0),
            (lambda w: torch.cholesky_inverse(w), "the operation aten.cholesky_inverse", 0),
            (lambda w: large.tolist(), "the weight table", 0),
            (reads_often, "more than 2 times", 2),
        ):
            line = function.__code__.co_firstlineno + offset
            with (
                self.subTest(cause),
                self.assertRaisesRegex(recording.Refused, f"{cause}.*{re.escape(__file__)}, line {line}"),
            ):
                self.call(function, self.w)

    def test_wrong_shapes_give_the_error_of_pytorch(self):
        with self.assertRaisesRegex(RuntimeError, "broadcast|must match"):
            self.call(torch.add, self.w, noise(3))


class Limits(Case):
    def test_inputs_above_the_limit_have_no_room_and_are_not_sent(self):
        with concurrent.futures.ThreadPoolExecutor(1) as threads:
            client = mock.Mock(threads=threads, **{"get.return_value": {"limits": {"forward_bytes": 1 << 20}}})
            backend = deployment.Deployment(Target(mock.Mock(client=lambda: client), "vae"), "vae")
            with self.assertRaisesRegex(deployment.NoRoom, "16 MiB, and the coordinator accepts 1 MiB"):
                recording.call(backend, torch.matmul, torch.ones(1 << 19, 8), self.w)
        client.blob.assert_not_called()


class Prediction(Case):
    def predict(self, functions, known=None, predictor=None):
        """Returns for each step whether a prediction was sent and whether it was right."""
        test, predictor, steps = self, predictor or ahead.Predictor(known), []

        class Backend:
            def observe(self):
                self.sent = False
                self.prediction = predictor.predict(lambda _: setattr(self, "sent", predictor.is_reliable))
                return contextlib.nullcontext(self.prediction and self.prediction.observe)

            def compute(self, graph):
                steps.append((self.sent, predictor.learn(graph, self.prediction)))
                return test.backend.compute(graph)

        backend = Backend()
        for i, function in enumerate(functions):
            recording.call(backend, function, backend, noise(2, 8, seed=i))
        return steps

    def test_inputs_that_are_used_late_are_known_early(self):
        is_early = []

        def step(backend, x, strength):
            scaled = x * 2
            y = scaled[:1] @ self.w * strength
            is_early.append(backend.sent)
            return (x - y) * torch.full((8,), 3.0)

        known = {}
        for strength in (0.5, 0.6):  # which is part of the graph
            steps = [lambda backend, x, strength=strength: step(backend, x, strength)] * 4
            self.assertEqual(self.predict(steps, known), [(False, False)] + [(True, True)] * 3)
        self.assertEqual(is_early, [False, False, True, True] + [False, True, True, True])

    def test_a_first_step_is_sent_early_with_a_new_text_and_learns_a_late_input(self):
        known, is_early = {}, []

        def first_step(text, scale):
            def step(backend, x):
                y = torch.full((8,), text) @ self.w + x * 2
                is_early.append(backend.sent)
                return y * torch.full((8,), scale)

            return step

        self.predict([first_step(1.0, 1.0)] * 2, known)
        is_early.clear()
        samplings = [first_step(*given) for given in ((1.0, 1.0), (2.0, 1.0), (2.0, 2.0), (2.0, 3.0), (2.0, 4.0))]
        steps = self.predict(samplings, predictor=ahead.FirstStepPredictor(known))
        self.assertEqual(steps, [(False, False), (True, True), (True, False), (False, True), (True, True)])
        self.assertEqual(is_early, [False, True, True, False, False])

    def test_preparations_in_the_first_step_cost_only_the_second_prediction(self):
        hint = []

        def step(_, x):
            if not hint:
                hint.append(torch.ones(8) * 2 * 3)
            return (x * 2) @ self.w + hint[0]

        self.assertEqual(self.predict([step] * 4), [(False, False)] * 2 + [(True, True)] * 2)

    def test_nothing_is_sent_while_graphs_keep_changing(self):
        steps = self.predict([lambda _, x, i=i: x @ self.w * min(i, 4) for i in range(7)])
        self.assertEqual([sent for sent, _ in steps], [False, True, False, False, False, False, True])

    def test_an_input_that_starts_to_change_is_noticed(self):
        steps = self.predict([lambda _, x, i=i: x @ self.w * torch.full((8,), max(i, 2) / 2) for i in range(6)])
        self.assertEqual([is_right for _, is_right in steps], [False, True, True, False, True, True])

    def test_only_unchanged_inputs_stay_kept(self):
        kept, context = blobs.KeptInputs(), noise(2048, 8)
        chosen = [
            kept.choose(recording.trace(lambda i=i: noise(2048, 8, seed=i) @ self.w + context)) for i in (1, 2, 3)
        ]
        self.assertEqual([list(c) for c in chosen], [[0, 1], [1], [1]])
        self.assertIs(chosen[0][1], chosen[2][1])
