# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The noise of a worker, and the calls whose results it must not send."""

import logging
import math
import os
import unittest
from unittest import mock

import comfy.model_management
import comfy.sd
import torch

from comfyui.node_outputs.calls.results import check_finite
from comfyui.workers.child.direct_calls import DirectCalls, TiledFallback
from comfyui.workers.child.noise import Drawn, NoiseSupply, UnknownDraw
from comfyui.workers.hardware import memory
from comfyui.workers.planning import files
from comfyui.workers.processes import noise
from comfyui.workers.protocol import payload

CPU = torch.device("cpu")
GIB = 1 << 30
REAL_RANDN = torch.randn


def seeded(seed=7):
    return torch.Generator().manual_seed(seed)


def answer_at_once(request, state):
    replies = []
    noise.Noise(CPU, None).answer(request, state, lambda *reply: replies.append(reply))
    return replies[0]


class Noise(unittest.TestCase):
    def setUp(self):
        self.requests = []
        self.sign = -1  # ComfyUI's GPU draws other numbers.
        self.supply = NoiseSupply(self.ask)

    def ask(self, function, shape, dtype, state):
        self.requests.append(math.prod(shape))
        name = str(dtype).removeprefix("torch.")
        request = {"call": 1, "function": function, "shape": shape, "seed": None, "dtype": name}
        with mock.patch.multiple(torch, randn=REAL_RANDN, Generator=torch._C.Generator):  # as in ComfyUI's process
            _, answer = answer_at_once(request, state.numpy().tobytes())
        values, later = payload.decode(answer)
        return Drawn(self.sign * values, later)

    def test_each_step_gets_the_numbers_of_comfyuis_gpu(self):
        with self.supply.supplying():
            generator = seeded()
            drawn = [torch.randn(4, 8, generator=generator) for _ in range(2)]
        generator = seeded()
        self.assertTrue(all(each.equal(-torch.randn(4, 8, generator=generator)) for each in drawn))

    def test_a_transposed_tensor_is_filled_in_the_order_of_its_memory(self):
        torch.manual_seed(1)
        with self.supply.supplying():
            drawn = torch.randn_like(torch.empty(4, 8).T)
        self.assertTrue(drawn.T.flatten().equal(-torch.randn(32, generator=seeded(1))))

    def test_the_global_generator_advances_as_in_comfyui(self):
        torch.manual_seed(1)
        expected = -torch.randn(32)
        state = torch.get_rng_state()
        torch.manual_seed(1)
        with self.supply.supplying():
            self.assertTrue(torch.randn_like(expected).equal(expected))
        self.assertTrue(torch.get_rng_state().equal(state))

    def test_a_generator_continues_from_the_state_of_comfyuis_gpu(self):
        """A GPU of another size advances a generator by another amount, even if this draw's values are equal."""

        def ask(function, count, dtype, state):
            generator = torch._C.Generator().set_state(state)
            values = REAL_RANDN(count, generator=generator)
            REAL_RANDN(16, generator=generator)
            return Drawn(values, generator.get_state())

        expected = []
        state = seeded().get_state()
        for _ in range(3):
            values, state = ask("randn", 32, torch.float32, state)
            expected.append(values.tolist())
        with NoiseSupply(ask).supplying():
            generator = seeded()
            self.assertEqual([torch.randn(32, generator=generator).tolist() for _ in range(3)], expected)
        self.assertTrue(generator.get_state().equal(state))

    def test_an_equal_gpu_asks_once_for_each_size(self):
        self.sign = 1
        with self.supply.supplying():
            generator = seeded()
            for count in (32, 32, 64, 32):
                torch.randn(count, generator=generator)
        self.assertEqual(self.requests, [32, 64])

    def test_another_way_to_draw_is_refused(self):
        for generator in (seeded, lambda: None):
            with self.subTest(generator), self.assertRaises(UnknownDraw), self.supply.supplying():
                torch.empty(32).normal_(generator=generator())
        self.assertIs(torch.randn, REAL_RANDN)

    def test_a_new_seed_does_not_hide_another_way_to_draw(self):
        with self.assertRaises(UnknownDraw), self.supply.supplying():
            torch.empty(32).normal_()
            torch.manual_seed(1)

    def test_a_child_on_a_cpu_may_draw_in_any_way(self):
        """torchvision's GaussianBlur draws its sigma so, before FaceDetailer samples."""
        torch.manual_seed(1)
        expected = torch.empty(1).uniform_(), -torch.randn(32)
        with NoiseSupply(self.ask, allows_unknown_draws=True).supplying():
            torch.manual_seed(1)
            drawn = torch.empty(1).uniform_(), torch.randn(32)
        self.assertTrue(torch.cat(drawn).equal(torch.cat(expected)))

    def test_each_generator_of_a_brownian_tree_gets_the_numbers_of_comfyuis_gpu(self):
        def draw_tree():
            return torch.stack([torch.randn(32, generator=seeded(seed)) for seed in range(100)])

        with self.supply.supplying():
            drawn = draw_tree()
        self.assertTrue(drawn.equal(-draw_tree()))

    def test_a_videos_brownian_noise_is_fetched_from_an_unequal_gpu(self):
        module = {"__name__": "torchsde._brownian", "torch": torch, "seeded": seeded}
        with self.supply.supplying():
            exec("drawn = torch.randn(1 << 21, generator=seeded())", module)
        self.assertTrue(module["drawn"].equal(-torch.randn(1 << 21, generator=seeded())))

    def test_the_rounding_of_weights_stays_on_its_gpu(self):
        module = {"__name__": "comfy.float", "torch": torch}
        with self.supply.supplying():
            exec(
                "generator = torch.Generator(); torch.rand(9, generator=generator); "
                "torch.randint(5, (9,), generator=generator)",
                module,
            )
        self.assertEqual(self.requests, [])

    def test_a_compilers_example_inputs_stay_on_its_gpu(self):
        module = {"__name__": "torch._dynamo.testing", "torch": torch}
        with self.supply.supplying():
            exec("state = torch.get_rng_state(); torch.randn(9); torch.rand(9); torch.set_rng_state(state)", module)
        self.assertEqual(self.requests, [])
        with self.assertRaises(UnknownDraw), self.supply.supplying():
            exec("torch.randn(9)", module)

    def test_comfyui_answers_a_bad_request_with_an_error(self):
        valid = {"call": 1, "function": "randn", "shape": [4], "seed": None, "dtype": "float32"}
        state = seeded().get_state().numpy().tobytes()
        for change, data in (
            ({"function": "load"}, state),
            ({"dtype": "nn"}, state),
            ({"shape": [1 << 20, 1 << 20]}, state),
            ({"shape": [-1]}, state),
            ({"shape": None}, state),
            ({"seed": "x"}, b""),
            ({}, b"x"),
        ):
            with self.subTest(change):
                self.assertIn("cannot draw its noise", answer_at_once({**valid, **change}, data)[0]["error"]["text"])


class Calls(unittest.TestCase):
    def setUp(self):
        class VAE:
            def decode_tiled_(self):
                return "tiles"

        self.enterContext(mock.patch.object(comfy.sd, "VAE", VAE))
        self.denials = []
        self.calls = DirectCalls(NoiseSupply(None), lambda: self.denials.pop() if self.denials else "")

    def test_only_a_tiled_call_may_use_tiles(self):
        with self.calls.running("VAE.decode_tiled"):
            self.assertEqual(comfy.sd.VAE().decode_tiled_(), "tiles")
        for method in ("VAE.decode", "VAE.encode"):
            with self.assertRaises(TiledFallback), self.calls.running(method):
                comfy.sd.VAE().decode_tiled_()

    def test_a_result_must_be_finite(self):
        check_finite(([torch.ones(2), {"mask": torch.ones(2, dtype=torch.int64), "none": torch.ones(0)}], None))
        for wrong in (float("nan"), float("inf")):
            self.assertRaises(ArithmeticError, check_finite, (None, {"cond": torch.tensor([0.0, wrong]).half()}))

    def test_graphs_of_other_options_are_discarded(self):
        """ComfyUI's TorchCompileModel removes the guards on the options too."""
        options = {"guard_filter_fn": lambda guards: ["transformer_options" not in guard.name for guard in guards]}
        traced = []

        def trace(graph, inputs, **_):
            traced.append(graph)
            return graph

        scale = torch.compile(
            lambda x, transformer_options: x * transformer_options["scale"], backend=trace, options=options
        )
        self.addCleanup(torch.compiler.reset)
        for factor in (2, 2, 3):
            with self.calls.running("CFGGuider.sample", f"scale {factor}"):
                self.assertEqual(scale(torch.ones(1), {"scale": factor}).item(), factor)
            with self.calls.running("VAE.decode"):
                pass
        self.assertEqual(len(traced), 2)

    def test_a_denial_is_named_although_comfyui_has_caught_its_error(self):
        with self.assertRaisesRegex(PermissionError, "start the program gcc, which only ComfyUI"), self.calls.running():
            self.denials.append("tried to start the program gcc")

    def test_a_quantised_attention_that_was_replaced_is_refused(self):
        path = os.path.join("comfy", "ldm", "modules", "attention.py")
        record = logging.LogRecord("root", logging.ERROR, path, 1, "sm75 is unsupported", (), None)
        with mock.patch.object(logging.getLogger(), "handlers", []):
            with self.assertRaisesRegex(RuntimeError, "sm75"), self.calls.running():
                logging.getLogger().handle(record)


class Resources(unittest.TestCase):
    def test_all_processes_together_pin_no_more_than_comfyui_alone(self):
        with mock.patch.object(comfy.model_management, "MAX_PINNED_MEMORY", 30 * GIB, create=True):
            limit = memory.PinnedLimit()
            for children, expected in ((2, 10), (0, 30)):
                limit.share(children)
                self.assertEqual(comfy.model_management.MAX_PINNED_MEMORY, expected * GIB)

    def test_a_file_of_several_loaders_needs_ram_once(self):
        sizes = {"checkpoint.safetensors": 10, "encoder.safetensors": 5}
        checkpoint, encoder = sizes

        def find_files(name, kinds=None):
            return [] if kinds else [(name, mock.Mock(st_size=sizes[name]))]

        loaders = (
            {"inputs": {"ckpt_name": checkpoint}},
            {"inputs": {"ckpt_name": checkpoint, "text_encoder": encoder}},
        )
        with mock.patch.object(files, "_find_files", find_files):
            self.assertEqual(files.measure_models(*loaders), 15)

    def test_weights_need_ram_unless_they_are_mapped(self):
        find = memory.find_model_ram_shortage
        self.enterContext(mock.patch.object(memory, "has_dynamic_vram", lambda: False))
        with mock.patch.object(memory.psutil, "virtual_memory", lambda: mock.Mock(available=5 * GIB)):
            self.assertEqual(find(4 * GIB), "")
            self.assertEqual(
                find(5 * GIB - memory.SPARE_RAM_BYTES + 2**24),
                "a second copy of the models needs 4.0 GiB of RAM, 16 MiB more than this PC can spare",
            )
            with mock.patch.object(memory, "has_dynamic_vram", lambda: True):
                self.assertEqual(find(13 * GIB), "")
                self.assertIn("needs 13.0 GiB of RAM", find(13 * GIB, is_static=True))
