# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The way of a whole call's result from a child to its prompt, and the choice between such results and a replay."""

import itertools
import tempfile
import types
import unittest
from unittest import mock

import torch
from prompts import node, plan_of, sampler, unchanged
from scripted import WITH_AGENTS, Script

from comfyui import wire
from comfyui.forwards import call_cache, forward_cache
from comfyui.host import values
from comfyui.lookahead.calls import digests, keys
from comfyui.lookahead.calls.description import NoKey
from comfyui.lookahead.child import call_recorder
from comfyui.lookahead.core import events
from comfyui.lookahead.driver.job_data import answers, requests
from comfyui.lookahead.driver.job_data.call_results import CallResults
from comfyui.lookahead.executor import substitution
from comfyui.lookahead.protocol import messages, payload

SAMPLED_NODE = "decode"
SMALL_PARTS = {"MAX_WHOLE_BYTES": 0, "PART_BYTES": 1000}
NAME = messages.name_result("key", SAMPLED_NODE, 0, is_reusable=False)


class Digests(unittest.TestCase):
    def setUp(self):
        self.enterContext(mock.patch.multiple(digests, MIN_COPY_BYTES=1, MAX_TOTAL_BYTES=200))
        self.enterContext(mock.patch.object(wire, "CHUNK_BYTES", 32))
        self.hash = self.enterContext(mock.patch.object(digests, "digest_tensor", wraps=digests.digest_tensor))
        self.recent = digests.RecentDigests()

    def test_an_equal_tensor_is_hashed_once_until_it_is_evicted(self):
        for value in (1, 2, 1, 3, 1, 2):
            tensor = torch.full((4, 6), float(value))
            self.assertEqual(self.recent.compute(tensor), forward_cache.digest([], {"": tensor}))
        self.assertEqual([call.args[0][0, 0] for call in self.hash.call_args_list], [1, 2, 3, 2])

    def test_each_change_gives_the_tensors_own_digest(self):
        tensor = torch.zeros(4, 6)
        changes = (
            lambda: tensor,
            lambda: tensor.view(6, 4),
            lambda: tensor.view(torch.int32),
            lambda: tensor.index_put_((torch.tensor(3), torch.tensor(5)), torch.tensor(-0.0)),
            lambda: tensor.view(6, 4).T.flip(0),
        )
        for change in changes:
            self.recent.compute(tensor)
            changed = change()
            self.assertEqual(self.recent.compute(changed), digests.digest_tensor(changed))


class Transport(unittest.TestCase):
    """Connects a child's recorder to the results of a job."""

    def setUp(self):
        self.folder = self.enterContext(tempfile.TemporaryDirectory())
        self.recent = answers.RecentParts()
        self.compute_key = lambda call: keys.Key("data", "key")
        self.recorder = call_recorder.CallRecorder(types.SimpleNamespace(compute=lambda call: self.compute_key(call)), self.receive, None, None, None)
        self.begin_job(1)

    def begin_job(self, job_id):
        self.job = {"id": job_id, "caches_calls": True, "expects_replay": False, "sampled": [SAMPLED_NODE], "original": {}}
        self.job["serves_rows"] = False
        self.answers = answers.Answers(self.folder, self.recent)
        self.addCleanup(self.answers.close)
        self.calls = CallResults(self.answers)
        self.reasons = []
        self.unstored = []

    def receive(self, message, body):
        if message["type"] == "part":
            self.calls.add_part(message, bytes(body))
        elif message["type"] == "call":
            self.calls.note_call(message)
        else:
            self.reasons.append(message["reason"])

    def forward(self):
        run = types.SimpleNamespace(routing=types.SimpleNamespace(is_sampling=False), headers={}, notices=[])
        request = types.SimpleNamespace(of=run, target=types.SimpleNamespace(part="", needed={}))
        self.unstored.append(self.recorder.note_forward(request))

    def call(self, value, node_id=SAMPLED_NODE, method="VAE.decode", uses_cluster=True):
        def compute(sigmas, noise, latent_image=None, callback=None):
            if uses_cluster:
                self.forward()
            return value

        with self.recorder.running_node(self.job, node_id):
            self.assertIs(call_cache.intercept(method, compute)(*[torch.ones(2)] * 3), value)
        return self.calls.find_call(node_id, 0)

    def test_a_large_result_travels_in_parts_and_is_verified(self):
        video = torch.rand(3, 5, 7, 11).movedim(1, -1)
        with mock.patch.multiple(call_recorder, **SMALL_PARTS), mock.patch.object(answers, "MAX_RAM_BYTES", 0):
            self.assertEqual(self.call(video).key, "key")
        self.assertGreater(len(self.answers), 4)
        self.assertEqual(self.unstored, [True], "the video would be stored twice")
        read = self.calls.read(NAME)["value"]
        self.assertTrue(read.equal(video))
        self.assertEqual(read.stride(), video.stride())
        self.answers._file.seek(2500)
        self.answers._file.write(b"damage")
        self.assertIsNone(self.calls.read(NAME))

    def test_a_large_result_stays_in_spare_ram(self):
        self.answers._spare_ram_bytes = 1 << 20
        video = torch.rand(3, 5, 7, 11)
        with mock.patch.multiple(call_recorder, **SMALL_PARTS), mock.patch.object(answers, "MAX_RAM_BYTES", 0):
            self.call(video)
        self.assertIsNone(self.answers._file)
        self.assertGreater(self.answers.size, video.nbytes)
        self.assertEqual(len(self.answers), 0, "its tensors are ready before its turn, and replace its parts")
        self.assertTrue(self.calls.read(NAME)["value"].equal(video))

    def test_the_child_copies_only_the_part_that_spans_two_blocks(self):
        parts = []
        with mock.patch.multiple(call_recorder, **SMALL_PARTS):
            size = call_recorder.send_in_parts(lambda _, part: parts.append(part), 1, NAME, torch.rand(1000))
        self.assertEqual([type(part) for part in parts], [bytearray, *[memoryview] * 4])
        self.assertEqual(sum(map(len, parts)), size)

    def test_parts_of_any_size_give_the_same_value(self):
        value = [torch.rand(3, 5), torch.empty(0), b"bytes", torch.arange(7), torch.empty(0, 2)]
        for part_bytes in (1, 7, 8, 60, values.count_bytes(value) - 1, 1 << 20):
            self.begin_job(1)
            with mock.patch.multiple(call_recorder, MAX_WHOLE_BYTES=0, PART_BYTES=part_bytes):
                call_recorder.send_in_parts(self.receive, 1, NAME, value)
            self.assertEqual(payload.encode(self.calls.read(NAME), ""), payload.encode(value, ""), part_bytes)

    def test_parts_must_have_their_declared_size(self):
        data = payload.encode(torch.rand(100), "")
        message = {"name": NAME, "size": len(data), "number": 0, "is_last": False, "is_reusable": False}
        for rest, error in ((data[50:-1], "fewer bytes"), (data[50:] + b"x", "more bytes")):
            self.begin_job(1)
            self.calls.add_part(message, data[:50])
            with self.assertRaisesRegex(values.Malformed, error):
                self.calls.add_part({**message, "number": 1, "is_last": True}, rest)
                self.calls.read(NAME)

    def test_a_guest_defers_only_a_decoded_result_and_its_end(self):
        deferred = []
        self.recorder._defer = lambda *frame: deferred.append(frame)
        self.assertIsNotNone(self.call(torch.ones(2), "text").end)
        image = torch.rand(3, 500, 500)
        self.assertIsNone(self.call(image).end)
        self.assertEqual([message["type"] for message, _ in deferred], ["part", "part", "call"])
        for frame in deferred:
            self.receive(*frame)
        self.assertTrue(self.calls.read(NAME)["value"].equal(image))

    def test_two_calls_with_one_key_keep_their_own_results(self):
        self.job["sampled"].append("second")
        self.call(1)
        self.call(2, "second")
        self.assertEqual(self.calls.read(messages.name_result("key", "second", 0, is_reusable=False))["value"], 2)

    def test_a_later_job_finds_a_text_but_no_image(self):
        for job_id, (node_id, is_kept) in enumerate(((SAMPLED_NODE, False), ("text", True)), 2):
            self.call(torch.ones(2), node_id)
            self.begin_job(job_id)
            name = messages.name_result("key", node_id, 0, is_kept)
            self.assertEqual(self.calls.read(name) is not None, is_kept)

    def test_a_forward_without_a_result_needs_the_replay(self):
        def refuse(call):
            raise NoKey("a patch")

        counter = itertools.count()
        cases = {
            "a result that is not plain data": (self.compute_key, object(), "VAE.decode"),
            "a patch": (refuse, 1, "VAE.decode"),
            "a patch that keeps state between samplings": (lambda _: keys.Key("", str(next(counter))), 1, keys.SAMPLING),
        }
        for job_id, (reason, (self.compute_key, value, method)) in enumerate(cases.items(), 2):
            self.begin_job(job_id)
            self.assertEqual(self.call(value, method=method).key, "")
            self.assertEqual(self.reasons, [reason])
        self.begin_job(9)
        with self.recorder.running_node(self.job, "other"):
            self.forward()
        self.assertEqual(self.reasons, ["a node, which calls a model directly"])

    def test_a_call_of_the_childs_own_model_has_no_result_and_needs_no_replay(self):
        self.assertEqual(self.call(1, uses_cluster=False).key, "")
        self.assertEqual((self.reasons, len(self.answers)), ([], 0))

    def test_a_job_that_is_replayed_keeps_its_decoders_answers_instead(self):
        self.job["expects_replay"] = True
        self.assertEqual(self.call(1).key, "")
        self.assertEqual((self.reasons, self.unstored), ([], [False]))


class CacheKeys(unittest.TestCase):
    def test_only_the_data_from_another_gpu_gets_keys_of_its_own(self):
        lora = node("LoraLoader", model=["model", 0], clip=["clip", 0])
        nodes = unchanged(
            lora=lora,
            text=node("CLIPTextEncode", clip=["lora", 1], text="a lighthouse"),
            patch=node("ApplyPatch", model=["lora", 0], vae=["vae", 0]),
            sampler=sampler(model=["patch", 0]),
        )
        plan = plan_of(nodes)
        placement = substitution.Placement("attic", (), frozenset(plan.child_prompt), keeps_loaders=True)
        built = substitution.substitute(nodes, plan, placement, (), 0)
        self.assertEqual((built.separate, built.moved), ({"text", "patch"}, set()))
        self.assertEqual({name for name in nodes if built.nodes[name] != nodes[name]}, {"text", "patch"})
        self.assertEqual([built.keyed_as[name] for name in ("lora", "sampler", "text.local")], ["lora", "sampler", "text"])
        later = substitution.substitute(nodes, plan, placement, (), 1)
        self.assertNotEqual(later.nodes["text"], built.nodes["text"], "a text that ComfyUI has encoded would stay")


class Choice(Script):
    SETTINGS = WITH_AGENTS

    def begin_queue(self):
        self.warm_up()
        self.start(self.prompts(3))
        return self.job

    def test_known_nodes_keep_comfyuis_loaders(self):
        self.assertEqual(self.begin_queue().replay_reason, "")

    def test_a_child_caches_the_models_of_two_loaders_apart(self):
        loaders = []
        for name in ("UNETLoader", "UNETLoaderDisTorch2MultiGPU"):
            self.setUp()
            self.run_alone(model=node(name, unet_name="large.safetensors", weight_dtype="default"))
            loaders.append(requests.make_request(self.job, {}, payload.Cache())[0]["prompt"]["model"])
        self.assertEqual(loaders[0]["class_type"], loaders[1]["class_type"])
        self.assertNotEqual(*loaders)

    def test_an_unknown_node_with_a_model_needs_the_replay(self):
        self.run_alone(stack=node("OtherStack", model=["model", 0]), sampler=sampler(model=["stack", 0]))
        self.assertIn("node stack (OtherStack)", self.job.replay_reason)

    def test_a_missing_key_in_either_process_holds_for_the_workflows_other_jobs(self):
        for make_event in (lambda job: events.ReplayNeeded(job.id, "a patch"), lambda _: events.CallMissed("a patch")):
            self.setUp()
            first = self.begin_queue()
            self.post(make_event(first))
            self.end_job()
            self.assertEqual([first.replay_reason, self.job.replay_reason], ["a patch"] * 2)
            self.assertEqual(sum("because of a patch" in line for line in self.list_logged()), 1)
            self.post(events.RetryRequested())
            self.assertEqual(self.state.replays.find_reason(first.plan), "")

    def test_only_a_second_miss_in_a_row_of_the_input_data_needs_the_replay(self):
        self.begin_queue()
        self.post(events.CallMissed("other noise", has_other_data=True))
        self.step(there=True)
        self.end_job()
        self.assertIsNotNone(self.begin_next())
        self.begin_next(has_hits=True)
        plan = self.state.running.item.plan
        self.post(events.CallMissed("other noise", has_other_data=True))
        self.assertEqual(self.state.replays.find_reason(plan), "")
        self.post(events.CallMissed("other noise", has_other_data=True))
        self.assertEqual(self.state.replays.find_reason(plan), "other noise")

    def test_comfyui_tests_its_keys_only_in_the_first_prompt_of_a_workflow(self):
        needs = []
        for seed, steps in ((1, 4), (2, 4), (3, 8)):
            needs.append(self.state.needs_key_probe(self.take_prompt(self.prompt(seed, sampler=sampler(seed=seed, steps=steps)))))
            self.end()
        self.assertEqual(needs, [True, False, True])
