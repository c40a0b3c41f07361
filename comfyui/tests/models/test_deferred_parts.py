# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Tiles, batches and lists that are sent ahead. tests/real/overlap.py has ComfyUI's own loops and a real cluster."""

import asyncio
import random
import types
import unittest
from unittest import mock

import comfy.model_management as mm
import comfy.utils
import torch
from comfy import image_vae
from local_forwards import LocalForwards

from comfyui.split_model import recording
from comfyui.split_model.deferred import loops, pacing, prefetch
from comfyui.split_model.models import parts, vae_batches
from comfyui.split_model.recording import deferral
from models.test_recorder import OTHER_DEVICE, noise

WEIGHT = noise(3, 3, seed=9)


class Decoder(torch.nn.Module):
    def __init__(self, weight, program):
        super().__init__()
        self.weight, self.program, self.calls, self.memory, self.device = weight, program, 0, 0.0, None

    def decode(self, x):
        self.calls += 1
        return self.program(self, x)


def mix(model, x):
    return (model.weight @ x).tanh() + x.sum()


def draw_noise(model, x):
    return mix(model, x) + torch.randn(x.shape)


def keep_state(model, x):
    model.memory = model.memory / 2 + mix(model, x).mean()
    return mix(model, x) + model.memory


def keep_result(model, x):
    model.memory = mix(model, x) + torch.as_tensor(model.memory).mean()
    return model.memory


def overwrite_input(model, x):
    return mix(model, x.mul_(0.5))


def write_result_into_input(model, x):
    return x.copy_(mix(model, x))


def write_into_real_tensor(model, x):
    out = torch.ones(x.shape)
    out += mix(model, x)
    return out[..., :]


def read_value(model, x):
    return mix(model, x) * mix(model, x).mean().item()


def read_as_numpy(model, x):
    return mix(model, torch.from_numpy(mix(model, x).numpy().copy()))


PROGRAMS = (mix, draw_noise, keep_state, keep_result, overwrite_input, write_result_into_input)
PROGRAMS += (write_into_real_tensor, read_value, read_as_numpy)


async def get_output_data(prompt_id, unique_id, obj, input_data_all):
    return [obj.decode(input_data_all["vae"][0], samples)[0] for samples in input_data_all["samples"]]


class Parts(unittest.TestCase):
    def setUp(self):
        self.enterContext(torch.inference_mode())
        self.enterContext(mock.patch.object(vae_batches, "largest_memory", return_value=1 << 30))
        self.cluster = LocalForwards(self)
        self.weight = self.cluster.backend.weights("vae", {"weight": WEIGHT})["weight"]
        mm.interrupted.clear()

    def load(self, program=mix):
        vae = image_vae.VAE(Decoder(self.weight, program))
        parts.connect_vae(vae, self.cluster.deployment)
        return vae

    def assert_like_local(self, run, program=mix):
        """Compares the results and the next random number."""
        outcomes = []
        for vae in (image_vae.VAE(Decoder(WEIGHT, program)), self.load(program)):
            torch.manual_seed(1)
            outcomes.append([*run(vae), torch.rand(1)])
        for want, got in zip(*outcomes):
            self.assertTrue(torch.equal(want, got))

    def decode_list(self, vae, latents, node=image_vae.VAEDecode):
        lists = {"vae": [vae], "samples": latents}
        return asyncio.run(loops._execute_node(get_output_data, "prompt", "1", node(), lists))

    def test_tiles_of_all_passes_are_in_flight_together_in_one_run(self):
        self.assert_like_local(lambda vae: [vae.decode_tiled_(noise(1, 3, 22))])
        self.assertEqual(self.cluster.in_flight, [1, 2, 3] + [4] * 9)
        self.assertEqual([forward.of for forward in self.cluster.sent], self.cluster.ended * 12)

    def test_a_clone_sends_its_batch_ahead(self):
        self.assert_like_local(lambda vae: [vae.clone().clone().decode(noise(3, 3, 4))])
        self.assertEqual(self.cluster.in_flight, [1, 2, 3])

    def test_a_reliable_estimate_tiles_only_rows_that_do_not_fit(self):
        vae = self.load()
        vae.first_stage_model.comfy_decode_estimate_is_reliable = True
        vae.decode_tiled_ = lambda samples: vae.patcher.get_free_memory(None)  # which sizes the tiles
        for rows in (1, 3):
            latent, vae.bytes_per_row = noise(rows, 3, 8), 1 << 20
            want = image_vae.VAE(Decoder(WEIGHT, mix)).decode(latent)
            torch.testing.assert_close(vae.decode(latent), want, rtol=0, atol=0)
            vae.bytes_per_row = 2 << 30
            self.assertEqual(vae.decode(latent), 1 << 30)

    def test_batches_and_lists_are_in_flight_together(self):
        latents = [noise(2, 3, 4 + i, seed=i) for i in range(3)]
        for run in (
            lambda vae: [vae.decode(noise(6, 3, 4))],
            lambda vae: [vae.encode(noise(6, 3, 4))],
            lambda vae: self.decode_list(vae, latents),
        ):
            self.cluster.in_flight.clear()
            self.assert_like_local(run)
            self.assertEqual(self.cluster.in_flight, [1, 2, 3, 4, 4, 4])
        self.assertEqual(len(self.cluster.ended), 3)

    def test_each_tile_is_recorded_once(self):
        vae = self.load()
        vae.decode_tiled_(noise(1, 3, 20), tiles=(6,))
        self.assertEqual((vae.first_stage_model.calls, len(self.cluster.sent)), (4, 4))

    def test_the_first_plan_holds_the_largest_tile(self):
        self.load().decode_tiled_(noise(1, 3, 22))
        widest = max(self.cluster.sent, key=lambda forward: forward.graph.outputs[0].bytes)
        self.assertIn(widest.graph.digest, self.cluster.sent[0].planned)
        self.assertNotEqual(widest.graph.digest, self.cluster.sent[0].graph.digest)

    def test_replicas_are_requested_for_the_tiles_that_are_left(self):
        with mock.patch("comfyui.split_model.forwards.runs.Run.expect") as expect:
            self.load().decode_tiled_(noise(1, 3, 22))
        self.assertEqual(expect.call_args_list[0], mock.call(12, 12, any_class=False))

    def test_progress_counts_finished_tiles(self):
        vae, finished = self.load(), []
        vae.pbar = types.SimpleNamespace(update=lambda _: finished.append(len(self.cluster.backend.graphs)))
        vae.decode_tiled_(noise(1, 3, 22))
        self.assertEqual(finished, list(range(1, 13)))

    def test_forwards_and_bytes_in_flight_are_bounded(self):
        for replicas, size, limit in ((1, 1 << 30, 2), (50, 1 << 30, pacing.MAX_FORWARDS), (50, 300, 3), (2, 1, 1)):
            with self.subTest(replicas=replicas, size=size), mock.patch.object(pacing, "MAX_BYTES", size):
                self.cluster.replicas, self.cluster.in_flight = replicas, []
                self.load().decode(noise(20, 3, 4))  # a call holds three times 48 bytes
                self.assertEqual(max(self.cluster.in_flight), limit)

    def test_models_with_side_effects(self):
        for program in PROGRAMS:
            with self.subTest(program.__name__):
                self.assert_like_local(lambda vae: [vae.decode_tiled_(x := noise(1, 3, 16)), x], program)
                self.assert_like_local(lambda vae: [vae.decode(x := noise(5, 3, 4)), x], program)

    def test_a_model_that_draws_noise_is_still_sent_ahead(self):
        self.assert_like_local(lambda vae: [vae.decode(noise(5, 3, 4))], draw_noise)
        self.assertEqual(self.cluster.in_flight, [1, 2, 3, 4, 4])

    def test_random_programs(self):
        """The loop differs from its rehearsal: it changes later inputs, skips calls and draws random numbers."""
        actions = (
            lambda x, out: None,
            lambda x, out: None,
            lambda x, out: x.mul_(0.9),
            lambda x, out: x.add_(out),
            lambda x, out: x.numpy().fill(out.flatten().tolist()[0]),
            lambda x, out: out.add_(torch.rand(1)),
        )
        for seed in range(100):
            draw = random.Random(seed)
            steps = [(draw.randrange(6), draw.choice(actions), draw.random() < 0.05) for _ in range(6)]

            def run(vae, steps=steps):
                xs, decode, outs = list(noise(6, 1, 3, 4)), vae.first_stage_model.decode, []
                with prefetch.expecting(self.cluster.deployment, [prefetch.Probe(lambda x=x: decode(x)) for x in xs]):
                    for x, (target, action, is_skipped) in zip(xs, steps):
                        if not is_skipped:
                            outs.append(decode(x))
                            action(xs[target], outs[-1])
                return outs + xs

            with self.subTest(seed=seed):
                self.assert_like_local(run, draw.choice(PROGRAMS))

    def test_an_image_that_fits_nowhere_is_tiled_and_its_neighbours_are_not(self):
        self.cluster.fits = lambda graphs: all(graph.outputs[0].shape[-1] < 20 for graph in graphs)
        latents = [noise(1, 3, width, seed=width) for width in (8, 22, 9, 10)]

        def run(vae):
            if recording.is_remote(vae.first_stage_model.weight):
                return self.decode_list(vae, latents)
            return [vae.decode(x) if x.shape[-1] < 20 else vae.decode_tiled_(x) for x in latents]

        self.assert_like_local(run)

    def test_a_batch_that_fits_nowhere_is_tiled(self):
        self.cluster.fits = lambda graphs: all(graph.outputs[0].shape[-1] < 20 for graph in graphs)
        x = noise(3, 3, 22)
        self.assertTrue(torch.equal(self.load().decode(x), image_vae.VAE(Decoder(WEIGHT, mix)).decode_tiled_(x)))
        self.assertGreater(self.cluster.in_flight[-1], 3)

    def test_a_tile_that_fits_nowhere_is_an_error(self):
        self.cluster.fits = lambda graphs: False
        with self.assertRaisesRegex(mm.OOM_EXCEPTION, "fits on no device"):
            self.load().decode_tiled_(noise(1, 3, 22))
        self.assert_nothing_is_left()

    def assert_nothing_is_left(self):
        self.assertTrue(all(forward.future.done() for forward in self.cluster.sent))
        self.assertEqual(len(self.cluster.ended), 1)
        self.cluster.fits = self.cluster.is_answered = lambda _: True
        self.assert_like_local(lambda vae: [vae.decode_tiled_(noise(1, 3, 22))])

    def test_an_interrupt_cancels_four_forwards(self):
        self.cluster.is_answered = lambda forward: mm.interrupted.set()
        with self.assertRaises(mm.InterruptProcessingException):
            self.load().decode_tiled_(noise(1, 3, 22))
        self.assertEqual([forward.call.cancelled.is_set() for forward in self.cluster.sent], [True] * 4)
        self.assert_nothing_is_left()

    def test_a_node_that_raises_cancels_its_forwards(self):
        vae = self.load()
        vae.pbar = mock.Mock(**{"update.side_effect": KeyError("progress")})
        with self.assertRaisesRegex(KeyError, "progress"):
            vae.decode_tiled_(noise(1, 3, 22))
        self.assertEqual([forward.call.cancelled.is_set() for forward in self.cluster.sent], [False, True, True, True])
        self.assert_nothing_is_left()

    def test_a_faulty_item_fails_in_its_turn(self):
        with self.assertRaises(RuntimeError):
            self.decode_list(self.load(), [noise(1, 3, 4), noise(1, 3, 4), noise(1, 5, 4), noise(1, 3, 4)])
        self.assertEqual(len(self.cluster.backend.graphs), 2)
        self.assert_nothing_is_left()

    def test_code_of_other_packs_runs_once_and_in_sequence(self):
        vae, seen = self.load(), []

        def decode_tile(tile):
            seen.append(tile)
            return vae.first_stage_model.decode(tile)

        class VAEDecode(image_vae.VAEDecode):
            def decode(self, vae, samples):
                seen.append(samples)
                return (vae.decode(samples),)

        comfy.utils.tiled_scale_multidim(noise(1, 3, 10), decode_tile)
        self.decode_list(vae, [noise(1, 3, 4)] * 3, VAEDecode)
        self.assertEqual((len(seen), self.cluster.in_flight), (6, [1] * 6))

    def test_a_local_vae_runs_once(self):
        self.load()
        local = image_vae.VAE(Decoder(WEIGHT, mix))
        local.decode_tiled_(noise(1, 3, 22))
        self.decode_list(local, [noise(1, 3, 4)] * 3)
        self.assertEqual((local.first_stage_model.calls, self.cluster.ended), (15, []))

    def test_results_arrive_on_their_device(self):
        def model(x):
            on_cpu = self.weight @ x
            return on_cpu, on_cpu, on_cpu.T.to(OTHER_DEVICE)

        recorded = deferral.record(self.cluster.backend, model, noise(3, 4))
        self.assertEqual(self.cluster.backend.graphs, [])
        first, second, moved = recorded.result(self.cluster.backend.compute(recorded.graph))
        self.assertIs(first, second)
        self.assertTrue(torch.equal(first, WEIGHT @ noise(3, 4)))
        self.assertEqual((type(moved), moved.device, moved.stride()), (torch.Tensor, OTHER_DEVICE, (1, 4)))
