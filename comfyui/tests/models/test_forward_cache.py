# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A sampling in a child fills the cache through the relay, and ComfyUI replays it. Both sides run in this process."""

import contextlib
import copy
import os
import tempfile
import types
import unittest
from unittest import mock

import case
import server
import torch
from prompts import plan

from comfyui import remote
from comfyui.cluster import Target
from comfyui.endpoint import state as endpoint_state
from comfyui.errors import ClusterError
from comfyui.forwards import replicas
from comfyui.forwards import state as forwards_state
from comfyui.handwritten import causal
from comfyui.lookahead.child import pipe_client
from comfyui.lookahead.core import events
from comfyui.lookahead.core.actions import Choice, Decision
from comfyui.lookahead.core.queued import Queued
from comfyui.lookahead.core.timing.pace import Pace
from comfyui.lookahead.core.workers.job import Job, Phase, Purpose
from comfyui.lookahead.driver.job_data import answers
from comfyui.lookahead.driver.job_data.answers import Answers, RecentParts
from comfyui.lookahead.driver.job_data.preparation import JobData
from comfyui.lookahead.driver.processes import relay
from comfyui.lookahead.executor import replay
from comfyui.recording import blobs, deployment
from comfyui.recording.graph import Graph, Input


def make_target():
    return Target(
        mock.Mock(), "flux", {"id": "first"}, {"dtype": "bf16"}, pair={"with": {"id": "other"}, "second": False}
    )


class Digests(unittest.TestCase):
    def assert_all_differ(self, make, changes):
        keys = {"unchanged": make().identify()}
        for name, change in changes.items():
            change(request := make())
            keys[name] = request.identify()
        self.assertEqual(len(set(keys.values())), len(keys), keys)
        self.assertEqual(make().identify(), keys["unchanged"], "the id of the run must not count")

    COMMON = {
        "model": lambda r: r.target.model.update(id="second"),
        "deployment": lambda r: setattr(r.target, "model", None),
        "other model of the pair": lambda r: r.target.pair["with"].update(id="third"),
        "second of the pair": lambda r: r.target.pair.update(second=True),
        "dtype": lambda r: r.target.wanted.update(dtype="f32"),
        "numerics": lambda r: r.target.wanted.update(numerics="one"),
        "run_on": lambda r: r.target.wanted.update(excludes=["attic"]),
        "kernel of a node": lambda r: setattr(r.of, "wanted", {"dtype": "bf16", "kernels": "attention=fastest"}),
    }

    def forward(self, kind=remote.Forward, *args):
        model = types.SimpleNamespace(target=make_target(), _lock=contextlib.nullcontext(), _conditionings=[])
        model.conditioning = lambda row: remote.RemoteModel.conditioning(model, row)
        row = remote.Row(
            {"x": torch.zeros(1, 2, 4), "timestep": torch.ones(1)}, {"context": torch.zeros(1, 3)}, {"sink": 1}, 0, 0, 0
        )
        return kind(
            *args,
            model,
            None,
            row,
            [("a", types.SimpleNamespace(strength=1.0)), ("b", types.SimpleNamespace(strength=1.0))],
            remote.Run(),
        )

    def test_each_field_of_a_hand_written_forward_counts(self):
        changes = {
            "latent": lambda r: r.row.step["x"].view(-1)[-1].fill_(1e-30),
            "sign of zero": lambda r: r.row.step["x"].neg_(),
            "shape": lambda r: r.row.step.update(x=torch.zeros(1, 4, 2)),
            "dtype of the latent": lambda r: r.row.step.update(x=torch.zeros(1, 2, 4, dtype=torch.int32)),
            "timestep": lambda r: r.row.step["timestep"].mul_(0.5),
            "further input": lambda r: r.row.step.update(mask=torch.zeros(0)),
            "conditioning": lambda r: r.row.conditions["context"].add_(1),
            "name of a condition": lambda r: setattr(r.row, "conditions", {"y": torch.zeros(1, 3)}),
            "dims": lambda r: r.row.dims.update(sink=2),
            "LoRA": lambda r: r.loras.pop(),
            "order of LoRAs": lambda r: r.loras.reverse(),
            "strength": lambda r: setattr(r.loras[0][1], "strength", 0.999),
        }
        self.assert_all_differ(self.forward, {**self.COMMON, **changes})

    def recorded(self):
        data = [torch.zeros(size, dtype=torch.uint8) for size in (8, 8, blobs.MIN_KEPT_BYTES, blobs.MIN_KEPT_BYTES)]
        data[1][0] = data[3][0] = 1
        graph = Graph(b"{}", "graph", [Input(t, None, None) for t in data], [], [])
        target = deployment.RecordedTarget(make_target(), "diffusion")
        target.pair = make_target().pair
        return deployment.RecordedForward(target, remote.Run(), 0, graph, {})

    def test_each_field_of_a_recorded_forward_counts(self):
        def swap(request, a, b):
            request.graph.inputs[a], request.graph.inputs[b] = request.graph.inputs[b], request.graph.inputs[a]

        changes = {
            "graph": lambda r: setattr(r, "graph", r.graph._replace(digest="other")),
            "small input": lambda r: r.graph.inputs[0].data[-1].fill_(1),
            "large input": lambda r: r.graph.inputs[2].data[-1].fill_(1),
            "order of small inputs": lambda r: swap(r, 0, 1),
            "order of large inputs": lambda r: swap(r, 2, 3),
        }
        self.assert_all_differ(self.recorded, {**self.COMMON, **changes})

    def test_way_of_sending_an_input_does_not_count(self):
        kept = self.recorded()
        kept.kept = blobs.KeptInputs().choose(kept.graph)
        self.assertEqual((len(kept.kept), kept.identify()), (2, self.recorded().identify()))

    def test_forward_with_state_on_the_agents_has_no_digest(self):
        self.assertEqual(self.forward(causal._ReplayingForward, None).identify(), "")


class FinalNodes(unittest.TestCase):
    def setUp(self):
        self.cluster, self.kept, self.naming = mock.Mock(**{"call.return_value": b"video"}), [], pipe_client.Naming()
        self.enterContext(mock.patch("ssl.SSLContext"))
        self.client = pipe_client.PipeClient(
            "",
            pipe_client.Questions(
                lambda message, data: parent.start(message, data, lambda _, body, *__: self.kept.append(body))
            ),
        )
        self.addCleanup(self.client.close)
        self.reply = mock.Mock(wraps=self.client.questions.receive)
        parent = relay.Relay(lambda: self.cluster, self.reply)

    def forward(self, digest):
        request = mock.Mock(deployment.RecordedForward, graph=mock.Mock(digest=digest), of=remote.Run())
        return self.naming.run(
            request, lambda: self.client.call("POST", "/v1/deployments/vae/recorded", headers=request.own_headers)
        )

    def decode(self, *digests, rows=1, count=1):
        """Returns whether the node ran to its end."""
        with self.naming.running_final_node("decode", {"samples": [{"samples": torch.zeros(rows)}] * count}):
            return [self.forward(digest) for digest in digests] == [b"video"] * len(digests)
        return False

    def test_only_comfyui_gets_the_answer_of_a_known_decoder(self):
        self.assertEqual([self.decode("whole") for _ in range(3)], [True, False, False])
        self.assertEqual(
            (self.kept, self.reply.call_args.args[1], self.cluster.call.call_args.args[3]), ([b"video"] * 3, b"", {})
        )
        self.assertEqual(self.forward("whole"), b"video", "another node needs its answer")

    def test_tiles_and_new_sizes_run_to_their_end(self):
        self.assertTrue(all(self.decode(*digests) for digests in (["small"], ["large"], ["tile"] * 2, ["tile"] * 2)))

    def test_longer_batch_or_list_runs_to_its_end(self):
        self.assertEqual(
            [self.decode("whole"), self.decode("whole", "whole", rows=2), self.decode("whole", "whole", count=2)],
            [True] * 3,
        )

    def test_outage_before_a_forward_is_reported(self):
        for code in ("not_found", "unavailable"):
            self.cluster.call.side_effect = ClusterError("any text", code)
            self.assertRaises(ClusterError, self.client.call, "HEAD", "/v1/blobs/abc")
        self.assertEqual([error.code for error in self.kept], ["unavailable"])

    def test_decoder_still_gets_errors(self):
        self.decode("whole")
        self.cluster.call.side_effect = ClusterError("it does not fit", "out_of_memory")
        self.assertRaises(ClusterError, self.decode, "whole")


class Relays(unittest.TestCase):
    def test_unexpected_error_gets_a_reply(self):
        """A child that waits for a reply has no deadline."""
        client = mock.Mock(**{"call.side_effect": KeyError("replica")})
        replies = []
        parent = relay.Relay(lambda: client, lambda message, _: replies.append(message))
        request = {"call": 7, "method": "GET", "path": "/v1/nodes", "headers": {}, "timeout": 30, "patience": 0}
        parent.start(request, b"", mock.Mock())
        case.join_threads("distorch-relay")
        self.assertEqual([reply["call"] for reply in replies], [7])
        self.assertEqual(replies[0]["error"]["code"], "internal")
        self.assertIn("KeyError('replica')", replies[0]["error"]["text"])

    def test_a_childs_deployment_leaves_out_a_failed_gpu_as_comfyuis_does(self):
        self.enterContext(mock.patch.object(endpoint_state, "list_excluded_gpus", lambda: ["attic/cuda:1", "loft"]))
        client = mock.Mock(**{"call.return_value": b"{}"})
        request = {"call": 7, "method": "POST", "path": "/v1/deployments", "headers": {}, "timeout": 30, "patience": 0}
        relay.Relay(lambda: client, mock.Mock()).start(request, b'{"spec": {"excludes": ["attic"]}}', mock.Mock())
        case.join_threads("distorch-relay")
        self.assertEqual(client.call.call_args.args[2], b'{"spec": {"excludes": ["attic", "loft"]}}')


class FixedDecisions:
    """Takes the dispatcher's place for a Replay. It never waits for an answer."""

    def __init__(self):
        self.after_miss = Decision(Choice.USE_JOB, "attic is not much slower")
        self.posted = []

    def clock(self):
        return 0.0

    def post(self, event):
        self.posted.append(event)

    def decide(self, event, max_wait_seconds):
        return self.after_miss if isinstance(event, events.ForwardDiffered) else Decision(Choice.COMPUTE, "it is late")


class Replays(case.Connected):
    def setUp(self):
        super().setUp()
        self.addCleanup(setattr, forwards_state.forward_cache, "handler", None)
        item = Queued("1", 1, {}, plan(), {})
        self.job = Job(1, item, item.cut({}), "attic", Purpose.QUEUED, "", Pace(0.0), Phase.FINISHED)
        self.answers = Answers()
        self.dispatcher = FixedDecisions()
        self.usual = self.enterContext(
            mock.patch.object(replicas, "list_replicas", return_value=[replicas.Replica(("den",), "", 1, True)])
        )

    @contextlib.contextmanager
    def child(self):
        real, routes = self.cluster.client(), []

        def send(message, data):
            routes.append(message.get("path"))
            parent.start(message, bytes(data), lambda key, answer, *rest: self.answers.add(key, answer, *rest))

        client = self.cluster.fixed_client = pipe_client.PipeClient(real.connection.ca, pipe_client.Questions(send))
        parent, forwards_state.forward_cache.handler = (
            relay.Relay(lambda: real, client.questions.receive),
            pipe_client.Naming(),
        )
        try:
            yield routes
        finally:
            case.join_threads("distorch-end")
            self.cluster.fixed_client = forwards_state.forward_cache.handler = None
            client.close()

    def fill(self, **options):
        with self.child():
            result = self.sample(self.load(), 3.0, **options)
        self.server.forwards.clear()
        return result

    def replay(self, gpu="", wanted=(), **options):
        model = self.load()
        model.remote.target.wanted.update(wanted)
        forwards_state.forward_cache.handler = replay.Replay(self.dispatcher, JobData(self.job, self.answers), gpu)
        try:
            return self.sample(model, 3.0, **options)
        finally:
            forwards_state.forward_cache.handler = None

    def test_replay_sends_no_forward(self):
        expected = self.fill()
        with self.assertLogs("distorch", "INFO") as logs:
            self.assertTrue(torch.equal(self.replay(), expected))
        self.assertEqual((len(self.answers), self.server.forwards, self.dispatcher.posted), (6, [], []))
        self.assertEqual(sum("this prompt was sampled ahead on attic" in line for line in logs.output), 1)

    def test_wrong_guess_is_computed_again(self):
        self.fill(positive=server.condition(seed=5))
        self.assertTrue(torch.equal(self.replay(), self.sample(self.load(), 3.0)))
        self.assertEqual(self.dispatcher.posted, [events.JobAbandoned(is_wrong=True)])

    def test_miss_after_hits_stays_in_their_class(self):
        self.fill()
        later = [key for key, answer in self.answers._answers.items() if answer.number >= 4]
        for usual, node in (("", ""), ("another class", "attic")):
            self.usual.return_value = [replicas.Replica(("den",), usual, 1, True)]
            with (
                mock.patch.dict(self.answers._answers),
                mock.patch.object(replicas.Routing, "route", autospec=True, return_value={}) as route,
            ):
                for key in later:
                    del self.answers._answers[key]
                self.replay()
            self.assertEqual([call.args[0].node for call in route.call_args_list], [node] * 2)

    def test_answers_must_satisfy_numerics_and_run_on(self):
        self.usual.return_value = [replicas.Replica(("den",), "another class", 1, True)]
        for wanted in ({"numerics": "one"}, {"excludes": ["attic"]}):
            with self.subTest(wanted), self.child():
                model = self.load()
                model.remote.target.wanted.update(wanted)
                self.sample(model, 3.0)
            self.server.forwards.clear()
            self.replay(wanted=wanted)
            self.assertEqual(len(self.server.forwards), 6)

    def test_late_pc_sends_a_substituted_prompt_back(self):
        self.job.phase = Phase.SAMPLING
        with self.refused("attic did not answer in time"):
            self.replay("attic")
        self.assertEqual(self.server.forwards, [])

    def test_slow_pc_sends_a_prompt_back_after_a_miss(self):
        self.fill(positive=server.condition(seed=5))
        self.dispatcher.after_miss = Decision(Choice.COMPUTE, "attic is slower")
        with self.refused("attic is slower"):
            self.replay("attic")
        self.assertEqual(self.server.forwards, [])

    def test_child_cannot_use_other_routes(self):
        with self.child():
            for method, path in (
                ("POST", "/v1/free"),
                ("POST", "/v1/prompts"),
                ("GET", "/v1/tokens"),
                ("DELETE", "/v1/deployments/there"),
            ):
                with self.subTest(path), self.assertRaisesRegex(ClusterError, "may not use") as caught:
                    self.cluster.client().call(method, path)
                self.assertEqual(caught.exception.code, "forbidden")
            self.assertEqual(self.cluster.client().connection.token, "")


def read_all(fill, length):
    fill(memoryview(body := bytearray(length)))
    return body


class Stores(unittest.TestCase):
    def setUp(self):
        self.enterContext(
            mock.patch.multiple(answers, MAX_RAM_BYTES=10, MAX_BYTES=40, MAX_RECENT_BYTES=40, CHUNK_BYTES=4)
        )
        self.folder = self.enterContext(tempfile.TemporaryDirectory())
        self.answers = Answers(self.folder)
        self.addCleanup(self.answers.close)

    def add(self, *keys, branch=0, to=None):
        for key in keys:
            (self.answers if to is None else to).add(key, key.encode() * 10, branch, 0.0, 0.0)

    def test_answers_spill_to_disk_and_are_bounded(self):
        self.add(*"abcd")
        self.assertEqual([self.answers.find(key, read_all)[1] for key in "dacb"], [key.encode() * 10 for key in "dacb"])
        self.assertEqual(os.fstat(self.answers._file.fileno()).st_size, 30)
        with self.assertRaises(answers.Full):
            self.add("e")
        self.answers.close()
        self.assertEqual((self.answers.find("b", read_all), os.listdir(self.folder)), (None, []))

    def test_damaged_answer_is_a_miss(self):
        self.add(*"abc")
        self.answers._file.seek(3)
        self.answers._file.write(b"x")
        self.answers._file.truncate(15)
        self.assertEqual([self.answers.find(key, read_all) is None for key in "abc"], [False, True, True])

    def test_child_has_passed_a_forward_after_two_later_answers_of_its_branch(self):
        self.add("a", "b")
        self.add("c", branch=1)
        self.assertEqual([self.answers.has_passed(branch) for branch in (0, 1, None)], [True, False, True])
        self.answers.find("a", read_all)
        self.assertFalse(self.answers.has_passed(0))

    def test_later_job_finds_a_text_of_the_same_files(self):
        recent, revisions = RecentParts(), {"clip": "first"}
        first = Answers(self.folder, recent, revisions)
        self.add("t", branch=None, to=first)
        self.add("s", to=first)
        first.close()
        same, replaced = Answers(None, recent, copy.copy(revisions)), Answers(None, recent, {"clip": "second"})
        self.assertEqual(
            (same.find("t", read_all)[1], same.find("s", read_all), replaced.find("t", read_all)),
            (b"t" * 10, None, None),
        )
        for key in "uvwx":
            recent.add((key,), b"0" * 10)
        self.assertIsNone(same.find("t", read_all))
