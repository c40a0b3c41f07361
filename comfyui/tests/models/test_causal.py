# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The sampler ar_video: on a fake cluster that keeps caches, and on real agents with the streaming demo's model."""

import json
import os
import pathlib
import threading
import types
import unittest
from unittest import mock

import case
import server
import test_cluster
import torch
from comfy import causal_wan, model_detection
from comfy.patcher_extension import WrappersMP
from comfy.samplers import Guider
from test_lora import LoRAAdapter

from comfyui import wire
from comfyui.cluster.cluster import DEMO, Cluster, Listing
from comfyui.cluster.endpoint import outage
from comfyui.cluster.endpoint import state as endpoint_state
from comfyui.comfy_internals.host import easycache
from comfyui.nodes import nodes
from comfyui.split_model.forwards import runs
from comfyui.split_model.handwritten import causal
from comfyui.split_model.models import diffusion
from comfyui.split_model.recording import headers
from models import test_recorded

PREDICT, FORWARD = server.predict, server.Handler.forward


def noise(frames, batch=1, side=4):
    return torch.cat(
        [torch.randn(1, 16, frames, side, side, generator=torch.Generator().manual_seed(i)) for i in range(batch)]
    )


def sample(model, x, chunk=1, cfg=1.0, sigmas=(1, 0.5, 0), text=None, callback=None):
    sampler = types.SimpleNamespace(
        sampler_function=causal_wan.sample_ar_video, extra_options={"num_frame_per_block": chunk}
    )
    text = text or server.condition()
    return Guider(model, text, text, cfg).sample(x, torch.tensor(sigmas), sampler=sampler, callback=callback)


def with_options(model, **options):
    model = model.clone()
    model.model_options["transformer_options"].update(options)
    return model


def read_header(tensors):
    return causal.HEADER.unpack(bytes(tensors["state"].int().tolist()))


class FakeCluster(case.Connected):
    """A state is a number that depends on all earlier commits and their order."""

    def setUp(self):
        super().setUp()
        self.states, self.losses, self.requests, self.lock = {}, (), 0, threading.Lock()
        self.backend = test_recorded.Backend(self.cluster)
        for patch in (
            mock.patch.object(server, "predict", self.predict),
            mock.patch.object(server.Handler, "forward", lambda *args: self.forward(*args)),
            mock.patch.object(headers, "get", return_value={"id": "m1"}),
            mock.patch.multiple(diffusion, _run_loader=self.run_loader, _deployment=lambda *args: self.backend),
        ):
            patch.start()
            self.addCleanup(patch.stop)
        self.causal = self.load("tiny", causal=True)

    def load(self, name, **inputs):
        return nodes.LoadDiffusionModel().load(name, "f32" if name == "tiny" else "default", 0.0, "", **inputs)[0]

    def run_loader(self, cluster, file, dtype):
        tensors = {t["name"]: torch.ones(t["shape"]) for t in server.tensors()}
        config = causal_wan.Config(tensors, "", file.header.pop("metadata", None))
        config.set_inference_dtype(dtype, None)
        model = config.get_model(tensors, device="meta")
        model.diffusion_model.load_state_dict(
            config.process_unet_state_dict(self.backend.weights("m1", tensors)), assign=True
        )
        return model

    def forward(self, handler, body):
        cache, reads, *_ = read_header(wire.unpack(bytearray(body))[0])
        with self.lock:
            if self.requests in self.losses:
                self.states.clear()
            self.requests += 1
            self.states[cache, causal.NO_STATE] = 0.0
            return (
                FORWARD(handler, body)
                if (cache, reads) in self.states
                else handler.fail(409, "missing_state", "any text")
            )

    def predict(self, tensors):
        cache, reads, commits, *_ = read_header(tensors)
        state = self.states[cache, reads]
        if commits != causal.NO_STATE:
            self.states[cache, commits] = state / 2 + tensors["x"].mean().item()
        return PREDICT({**tensors, "y": torch.tensor(state)})

    def test_chunks_follow_the_start_image(self):
        previews, model = [], with_options(self.causal, ar_config={"initial_latent": noise(1)})
        got = sample(model, noise(6), chunk=3, callback=lambda _, chunk: previews.append(chunk.shape[2]))
        self.assertEqual((type(got), got.shape, previews), (torch.Tensor, noise(6).shape, [3, 3, 2, 2]))
        sent = [read_header(t) for _, t in self.server.forwards]
        self.assertEqual([h[3:] for h in sent], [(frame,) * 3 for frame in (0, 1, 1, 1, 4, 4, 4)])
        self.assertEqual([i for i, h in enumerate(sent) if h[2] != causal.NO_STATE], [0, 3, 6])
        self.assertEqual([h[1] for h in sent], [causal.NO_STATE, *[sent[0][2]] * 3, *[sent[3][2]] * 3])
        spec = self.server.deployments["studio-tiny"]
        self.assertEqual([spec["causal"], *map(spec["workload"].get, ("frames", "window", "caches"))], [True, 9, 4, 1])

    def test_each_row_has_a_cache_and_asks_for_no_replica(self):
        model, x = with_options(self.causal, ar_config={"initial_latent": noise(1)}), noise(3, batch=2)
        with mock.patch("comfyui.split_model.forwards.replicas.demand") as demand:
            got = sample(model, x)
        demand.assert_not_called()
        self.assertEqual(len({cache for cache, _ in self.states}), 2)
        self.assertEqual(self.server.deployments["studio-tiny"]["workload"]["caches"], 2)
        self.assertTrue(torch.equal(got, torch.cat([sample(model, row) for row in x.split(1)])))

    def test_a_loss_at_each_forward_and_during_its_replay(self):
        model = self.causal.clone()
        model.add_patches({test_recorded.LAYER: LoRAAdapter(torch.ones(32, 2), torch.ones(2, 64))}, 0.5)
        want = sample(model, noise(3))
        for lost in range(self.requests):
            self.requests, self.losses = 0, (lost, lost + 2)
            self.assertTrue(torch.equal(sample(model, noise(3)), want), lost)
        self.assertEqual({json.loads(m["loras"])[0]["strength"] for m, _ in self.server.forwards}, {0.5})
        self.losses = range(1000)
        with self.refused("lost the video's cache again", "more caches"):
            sample(model, noise(3))

    def test_an_outage_during_a_replay_repeats_the_right_forward(self):
        want, post = sample(self.causal, noise(3)), runs.Request._post
        last = self.requests - 1
        self.requests, self.losses = 0, (last,)

        def fail_first_replay(*args):
            if self.requests == last + 1 and not wait.called:
                raise outage.Unreachable("away", "unavailable")
            return post(*args)

        with (
            mock.patch.object(endpoint_state.waiter, "_wait", return_value=True) as wait,
            mock.patch.object(runs.Request, "_post", fail_first_replay),
        ):
            self.assertTrue(torch.equal(sample(self.causal, noise(3)), want))
        wait.assert_called_once()
        self.assertEqual(read_header(self.server.forwards[-1][1])[3:], read_header(self.server.forwards[last][1])[3:])

    def test_bad_settings_are_refused_before_any_forward(self):
        with self.refused("cfg 2", "set cfg to 1"):
            sample(self.causal, noise(2), cfg=2.0)
        for sigmas in ((1, 0.5), (1.0, 0, 0)):
            with self.refused("sigmas that end at 0"):
                sample(self.causal, noise(2), sigmas=sigmas)
        with self.refused("start image's latent"):
            sample(with_options(self.causal, ar_config={"initial_latent": noise(1, side=8)}), noise(2))
        with self.refused("turn on the input causal"):
            sample(self.load("tiny"), noise(2))
        with self.refused("deployment there is not causal"):
            self.load("there", causal=True)
        with self.refused("exactly one model call"):
            sample(self.causal, noise(2), text=server.condition() * 2)
        self.causal.model_options["context_handler"] = None
        with self.refused("context windows"):
            sample(self.causal, noise(2))
        self.assertEqual(self.requests, 0)

    def test_skipped_and_repeated_calls_are_refused(self):
        for level, calls in ((0.5, 0), (0, 0), (0.5, 2), (0, 2)):

            def wrapper(apply, args, level=level, calls=calls):
                return [args[0], *(apply(*args) for _ in range(calls if args[1][0] == level else 1))][-1]

            self.causal.model_options["model_function_wrapper"] = wrapper
            with self.subTest(level=level, calls=calls), self.refused("exactly one model call", "LazyCache"):
                sample(self.causal, noise(2))

    def test_easycache_and_later_texts_have_no_effect_as_in_comfyui(self):
        model = self.causal.clone()
        model.add_wrapper_with_key(
            WrappersMP.DIFFUSION_MODEL, easycache.KEY, lambda *args, **kwargs: self.fail("it ran")
        )
        model.model_options["model_function_wrapper"] = lambda apply, a: apply(
            *a[:2], {**a[2], "context": a[2]["context"] * a[1]}
        )
        self.assertTrue(torch.equal(sample(model, noise(2)), sample(self.causal, noise(2))))

    def test_a_marked_file_needs_no_input_and_other_samplers_are_recorded(self):
        self.server.model["inputs"].append({"name": "state"})
        self.cluster._informed.clear()
        model = self.load("tiny")
        self.sample(model, steps=2)
        self.assertEqual((len(self.backend.graphs), self.requests), (2, 0))
        sample(model, noise(1))
        self.assertEqual((len(self.backend.graphs), self.requests), (2, 3))

    def test_a_recorded_cache_must_fit_a_request(self):
        self.causal.set_model_patch(test_recorded.squash, "double_block")
        client = self.cluster.client()
        get, limits = client.get, {"limits": {"forward_bytes": 4 << 20}}
        with mock.patch.object(client, "get", lambda path, *a, **k: limits if path == "/v1" else get(path, *a, **k)):
            with self.refused("because of the model patch double_block", "cache of 8 MiB", "accepts 4 MiB"):
                sample(self.causal, noise(2))
            self.assertEqual(self.backend.graphs, [])
            sample(self.causal, noise(1))
        self.assertEqual(len(self.backend.graphs), 3)


class Menu(unittest.TestCase):
    def test_it_omits_the_deployments_of_streams(self):
        listing = Listing(deployments=[{"name": "a", "client": "(stream)"}, {"name": "b", "client": "studio"}])
        self.assertEqual(listing.names(), ["b (deployment)", DEMO])


class DemoCluster(test_cluster.Cluster):
    def write_models(self):
        """Writes the demo without its mark, so that the cluster depends on the loader's input."""
        demo = pathlib.Path(test_cluster.ROOT, "model/streamdemo/stream-demo.safetensors")
        tensors, metadata = wire.unpack(bytearray(demo.read_bytes()))
        config = json.loads(metadata["config"])
        del config["transformer"]["causal_ar"]
        pathlib.Path(self.models, "unmarked.safetensors").write_bytes(
            wire.pack(tensors, {**metadata, "config": json.dumps(config)})
        )


class RealAgents(unittest.TestCase):
    def test_a_killed_agent_changes_nothing(self):
        cluster = DemoCluster()
        self.addCleanup(cluster.close)
        with (
            mock.patch.dict(os.environ, DISTORCH_CONNECTION=cluster.line),
            mock.patch.object(endpoint_state, "cluster", Cluster()),
            mock.patch.object(model_detection, "model_config_from_unet", causal_wan.Config),
        ):
            self.addCleanup(endpoint_state.cluster.client().close)
            model, steps = nodes.LoadDiffusionModel().load("unmarked.safetensors", "f32", 0.0, "", causal=True)[0], []
            x, text = noise(5, batch=2), [[torch.eye(2, 16)[None], {"pooled_output": torch.zeros(1, 1)}]]
            want = sample(model, x, chunk=2, text=text)

            def kill(step, _):
                steps.append(step)
                if len(steps) == 5:
                    cluster.agents[
                        endpoint_state.cluster.deployment(model.remote.target.part)["plan"][0]["node"]
                    ].kill()

            with self.assertLogs(level="WARNING") as logs:
                self.assertTrue(torch.equal(sample(model, x, chunk=2, text=text, callback=kill), want))
            self.assertIn("rebuilt from the finished chunks", "".join(logs.output))
            x[0, :, 0] = 0
            changed = sample(model, x, chunk=2, text=text)
            self.assertEqual([torch.equal(a[:, -1], b[:, -1]) for a, b in zip(changed, want)], [False, True])
