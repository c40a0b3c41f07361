# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Recorded graphs on a real coordinator and three agents with PyTorch."""

import os
import sys
import unittest
import unittest.mock

import comfy.model_management as mm
import test_cluster
import torch

from comfyui import wire
from comfyui.cluster import cluster as clusters
from comfyui.cluster.client import Call
from comfyui.errors import ClusterError
from comfyui.split_model import recording
from comfyui.split_model.forwards import replicas, runs
from comfyui.split_model.recording import blobs, deployment
from models.test_recorder import Model, noise, remote_twin

WIDTH = 256
MEMORY = 10**9  # bytes of each agent


class Cluster(test_cluster.Cluster):
    names = "a", "b", "c"

    def start(self):
        with unittest.mock.patch.dict(
            os.environ, DISTORCH_AGENT_ENGINE="torch", DISTORCH_AGENT_TORCH_PYTHON=sys.executable
        ):
            super().start()

    def write_models(self):
        with open(os.path.join(self.models, "six.safetensors"), "wb") as f:
            f.write(wire.pack(Model(WIDTH).state_dict()))


class RecordedOnCluster(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.processes = Cluster()
        cls.addClassCleanup(cls.processes.close)
        os.environ["DISTORCH_CONNECTION"] = cls.processes.line
        cls.addClassCleanup(os.environ.pop, "DISTORCH_CONNECTION", None)
        cls.cluster = clusters.Cluster()
        cls.addClassCleanup(cls.cluster.client().close)
        cls.file = cls.cluster.client().get("/v1/files/header?folder=diffusion_models&name=six.safetensors")
        cls.local = Model(WIDTH)
        cls.model = remote_twin(cls.local, cls.file["id"])
        cls.context = noise(1, 40, WIDTH)

    def setUp(self):
        mm.interrupted.clear()

    def deployment(self, **wanted):
        return deployment.Deployment(clusters.Target(self.cluster, "six", self.file, wanted), "diffusion")

    def assert_step(self, backend, seed, side=8, **options):
        x = noise(1, 4, side, side, seed=seed)
        got = recording.call(backend, self.model, x, self.context, **options)
        with torch.inference_mode():
            self.assertTrue(torch.equal(got, self.local(x, self.context, **options)), f"step {seed}")

    def find_reserve_for_three_stages(self):
        client = self.cluster.client()
        graph = blobs.GraphBlob(recording.trace(self.model, noise(1, 4, 8, 8), self.context)).upload(client, Call())
        path = "/v1/plan?deployment=six" if client.get("/v1/deployments")["deployments"] else "/v1/plan"
        low, high = 0, MEMORY
        while high - low > 1:  # bisection: a larger reserve needs more stages
            reserve = (low + high) // 2
            plan = client.send("POST", path, {"recorded": {"part": "diffusion", "graphs": [graph]}, "reserve": reserve})
            stages = len(plan["report"]["stages"]) if plan["feasible"] else 4
            if stages == 3:
                return reserve
            low, high = (reserve, high) if stages < 3 else (low, reserve)
        self.fail("no plan has three stages")

    def test_a_run_over_three_agents_is_bit_identical(self):
        self.context = noise(1, 40, WIDTH, seed=7)  # no other test has uploaded it
        backend = self.deployment(reserve=self.find_reserve_for_three_stages())
        run, client = runs.Run(), self.cluster.client()
        self.addCleanup(runs.end, self.cluster, run)
        with backend.running(run), unittest.mock.patch.object(client, "call", wraps=client.call) as call:
            for step in range(3):
                self.assert_step(backend, step)
            sent = [(c.args[0], c.args[1], len(c.args[2]) if c.args[2:] else 0) for c in call.call_args_list]
            placed = self.cluster.deployment(backend.target.part)
            self.assert_step(backend, 3, skip=(2,))  # the forward that was sent ahead is wrong
            self.assert_step(backend, 4)
            self.assertEqual(self.cluster.deployment(backend.target.part)["epoch"], placed["epoch"])
        self.assertEqual({stage["node"] for stage in placed["plan"]}, {"a", "b", "c"})
        self.assertIn("/recorded", run.numerics)
        forwards = [size for _, path, size in sent if path.endswith("/recorded")]
        self.assertEqual(len(forwards), 3)  # each forward that was sent ahead was used
        self.assertLess(max(forwards), self.context.nbytes)
        self.assertEqual(sum(method == "PUT" and "/blobs/" in path for method, path, _ in sent), 1)  # the context

    def test_bundled_inputs_are_bit_identical(self):
        backend, run, gates = self.deployment(), runs.Run(), [noise(1, 16, 16, seed=100 + i) for i in range(40)]
        self.addCleanup(runs.end, self.cluster, run)

        def step(model, x):
            return sum(gates, model(x, self.context))

        forward = deployment.RecordedForward
        with (
            backend.running(run),
            unittest.mock.patch.object(forward, "_post", autospec=True, side_effect=forward._post) as post,
        ):
            for seed in range(5):
                x = noise(1, 4, 8, 8, seed=seed)
                if seed == 3:
                    gates[7].neg_()
                got = recording.call(backend, step, self.model, x)
                with torch.inference_mode():
                    self.assertTrue(torch.equal(got, step(self.local, x)), f"step {seed}")
        self.assertEqual(len({c.args[3].get("bundle") for c in post.call_args_list} - {None}), 2)

    def test_a_run_requests_its_deployment_with_its_demand(self):
        backend, run, client = self.deployment(), runs.Run(), self.cluster.client()
        self.addCleanup(runs.end, self.cluster, run)
        run.routing.expect(replicas.Demand(1, 4, False))
        with backend.running(run), unittest.mock.patch.object(client, "call", wraps=client.call) as call:
            self.assert_step(backend, 0)
        self.assertIn("/v1/deployments?ready=1", [c.args[1].partition("&")[0] for c in call.call_args_list])

    def test_the_first_step_is_sent_ahead_only_after_an_equal_setup(self):
        backend, client, was_ahead = self.deployment(), self.cluster.client(), []
        compute = backend.compute
        backend.compute = lambda graph: (was_ahead.append(backend._ahead is not None), compute(graph))[1]
        with unittest.mock.patch.object(client, "call", wraps=client.call) as call:
            for seed, setup in enumerate("aab"):
                run = runs.Run()
                with backend.running(run):
                    backend.begin_steps(setup)
                    self.assert_step(backend, seed)
                    self.assert_step(backend, seed + 10)
                client.call("DELETE", f"/v1/runs/{run.id}")
        self.assertEqual(was_ahead, [False, True, True, True, False, True])
        self.assertEqual(sum(c.args[1].endswith("/recorded") for c in call.call_args_list), 6)

    def test_a_larger_graph_is_placed_again(self):
        backend, run = self.deployment(), runs.Run()
        self.addCleanup(runs.end, self.cluster, run)
        with backend.running(run):
            self.assert_step(backend, 0)
            epoch = self.cluster.deployment(backend.target.part)["epoch"]
            self.assert_step(backend, 1, side=64)
        self.assertGreater(self.cluster.deployment(backend.target.part)["epoch"], epoch)
        self.assertNotIn("changed", run.numerics)

    def test_a_new_plan_waits_for_an_open_run(self):
        first, second, run = self.deployment(reserve=1), self.deployment(reserve=1), runs.Run()
        self.addCleanup(runs.end, self.cluster, run)
        with first.running(run):
            self.assert_step(first, 0)
        blocked = []

        def end_the_first_run_when_blocked(reason, *_):
            blocked.append(reason.startswith("Waiting for another prompt"))
            if blocked[-1]:
                runs.end(self.cluster, run)

        with unittest.mock.patch.object(second.target, "_report", end_the_first_run_when_blocked):
            self.assert_step(second, 1, side=64)
        self.assertIn(True, blocked)

    def test_a_brought_file_is_merged(self):
        backend, change, x = self.deployment(), noise(16, WIDTH), noise(2, WIDTH)
        merged = self.model.last.weight + backend.bring({"change": change})["change"]
        with torch.inference_mode():
            want = torch.nn.functional.linear(x, self.local.last.weight + change)
        self.assertTrue(torch.equal(recording.call(backend, torch.nn.functional.linear, x, merged), want))

    def test_an_adapter_is_not_sent_in_later_steps(self):
        backend, run, client = self.deployment(), runs.Run(), self.cluster.client()
        self.addCleanup(runs.end, self.cluster, run)
        layers = [((noise(WIDTH, WIDTH, seed=i) / 16).half(), noise(WIDTH, seed=i)) for i in range(40)]

        def adapted(model, x):
            for weight, gate in layers:
                x = torch.nn.functional.linear(x, weight.to(x)).tanh() + gate
            return model.last(x)

        with backend.running(run), torch.inference_mode():
            for step in range(5):
                if step == 4:  # the forward that is sent ahead has the old values
                    layers[3][0].neg_(), layers[5][1].neg_()
                x = noise(2, WIDTH, seed=step)
                with unittest.mock.patch.object(client, "call", wraps=client.call) as call:
                    self.assertTrue(
                        torch.equal(recording.call(backend, adapted, self.model, x), adapted(self.local, x))
                    )
                if step in (2, 3):
                    sent = [c.args[2] for c in call.call_args_list if c.args[0] in ("POST", "PUT")]
                    self.assertLess(sum(map(len, sent)), 2 * x.nbytes)

    def test_a_matrix_of_a_new_prompt_needs_no_new_plan(self):
        backend, x, epochs = self.deployment(), noise(1, 4, 8, 8), []

        def attend(model, text):
            out = model(x, self.context).flatten()[None, :WIDTH]
            return (out @ text.T).softmax(-1) @ text

        for seed, tokens in enumerate((77, 77, 77, 60)):
            run, text = runs.Run(), noise(tokens, WIDTH, seed=seed)
            with backend.running(run), torch.inference_mode():
                self.assertTrue(
                    torch.equal(recording.call(backend, attend, self.model, text), attend(self.local, text))
                )
            epochs.append(self.cluster.deployment(backend.target.part)["epoch"])
            self.cluster.client().call("DELETE", f"/v1/runs/{run.id}")
        self.assertEqual(len(set(epochs[1:])), 1)  # the second prompt needs more memory for inputs

    def test_faulty_graphs_do_not_spoil_the_next_one(self):
        backend, weight = self.deployment(), self.model.last.weight
        with self.assertRaises(deployment.NoRoom):
            recording.call(backend, lambda: (weight * noise(WIDTH)).repeat(1 << 11, 1 << 11).sum())
        with self.assertRaisesRegex(ClusterError, "index"):
            recording.call(backend, torch.nn.functional.embedding, torch.tensor([16]), weight)
        with self.assertRaisesRegex(ClusterError, "absent"):
            recording.call(
                backend, torch.add, recording.weight(self.file["id"], "absent", (32,), torch.float32), noise(32)
            )
        self.assert_step(backend, 0)

    def test_a_token_without_the_scope_gives_the_fix(self):
        line = self.processes.tell("token", "create", "--client", "old", "--scopes", "run,deploy,lend").strip()
        with unittest.mock.patch.dict(os.environ, DISTORCH_CONNECTION=line):
            other = clusters.Cluster()
            self.addCleanup(other.client().close)
            backend = deployment.Deployment(clusters.Target(other, "old", self.file), "diffusion")
            with self.assertRaisesRegex(ClusterError, "no scope record.*distorch token create --client old"):
                self.assert_step(backend, 0)
