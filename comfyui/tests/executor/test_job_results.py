# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The way of a node's result from a child to its prompt, and the choice between such results and a replay."""

import asyncio
import tempfile
import unittest
from unittest import mock

import torch
from prompts import node, plan_of, sampler, unchanged
from scripted import WITH_AGENTS, Script

from comfyui import wire
from comfyui.forwards import forward_cache
from comfyui.host import values
from comfyui.lookahead.calls import digests
from comfyui.lookahead.child import result_parts
from comfyui.lookahead.child.forward_watch import ForwardWatch, MustStay
from comfyui.lookahead.core import events
from comfyui.lookahead.driver.job_data import answers, requests
from comfyui.lookahead.driver.job_data.node_results import NodeResults
from comfyui.lookahead.executor import substitution
from comfyui.lookahead.protocol import payload

SMALL_PARTS = {"MAX_WHOLE_BYTES": 0, "PART_BYTES": 1000}
NAME = "name"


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
    def setUp(self):
        self.folder = self.enterContext(tempfile.TemporaryDirectory())
        self.recent = answers.RecentParts()
        self.begin_job()

    def begin_job(self):
        self.answers = answers.Answers(self.folder, self.recent)
        self.addCleanup(self.answers.close)
        self.results = NodeResults(self.answers)

    def send(self, value, name=NAME, is_reusable=False):
        def receive(part, body):
            self.results.add_part(part, bytes(body))

        result_parts.send_in_parts(receive, 1, name, value, is_reusable)

    def test_a_large_result_travels_in_parts_and_is_verified(self):
        video = torch.rand(3, 5, 7, 11).movedim(1, -1)
        with mock.patch.multiple(result_parts, **SMALL_PARTS), mock.patch.object(answers, "MAX_RAM_BYTES", 0):
            self.send(video)
        self.assertGreater(len(self.answers), 4)
        read = self.results.read(NAME)
        self.assertTrue(read.equal(video))
        self.assertEqual(read.stride(), video.stride())
        self.answers._file.seek(2500)
        self.answers._file.write(b"damage")
        self.assertIsNone(self.results.read(NAME))

    def test_a_large_result_stays_in_spare_ram(self):
        self.answers._spare_ram_bytes = 1 << 20
        video = torch.rand(3, 5, 7, 11)
        with mock.patch.multiple(result_parts, **SMALL_PARTS), mock.patch.object(answers, "MAX_RAM_BYTES", 0):
            self.send(video)
        self.assertIsNone(self.answers._file)
        self.assertGreater(self.answers.size, video.nbytes)
        self.assertEqual(len(self.answers), 0, "its tensors are ready before its turn, and replace its parts")
        self.assertTrue(self.results.read(NAME).equal(video))

    def test_the_child_copies_only_the_part_that_spans_two_blocks(self):
        parts = []
        with mock.patch.multiple(result_parts, **SMALL_PARTS):
            size = result_parts.send_in_parts(lambda _, part: parts.append(part), 1, NAME, torch.rand(1000))
        self.assertEqual([type(part) for part in parts], [bytearray, *[memoryview] * 4])
        self.assertEqual(sum(map(len, parts)), size)

    def test_parts_of_any_size_give_the_same_value(self):
        value = [torch.rand(3, 5), torch.empty(0), b"bytes", torch.arange(7), torch.empty(0, 2)]
        for part_bytes in (1, 7, 8, 60, values.count_bytes(value) - 1, 1 << 20):
            self.begin_job()
            with mock.patch.multiple(result_parts, MAX_WHOLE_BYTES=0, PART_BYTES=part_bytes):
                self.send(value)
            self.assertEqual(payload.encode(self.results.read(NAME), ""), payload.encode(value, ""), part_bytes)

    def test_parts_must_have_their_declared_size(self):
        data = payload.encode(torch.rand(100), "")
        message = {"name": NAME, "size": len(data), "number": 0, "is_last": False, "is_reusable": False}
        for rest, error in ((data[50:-1], "fewer bytes"), (data[50:] + b"x", "more bytes")):
            self.begin_job()
            self.results.add_part(message, data[:50])
            with self.assertRaisesRegex(values.Malformed, error):
                self.results.add_part({**message, "number": 1, "is_last": True}, rest)
                self.results.read(NAME)

    def test_a_later_job_finds_a_text_but_no_image(self):
        for name, is_reusable in (("image", False), ("text", True)):
            self.send(torch.ones(2), name, is_reusable)
            self.begin_job()
            self.assertEqual(self.results.read(name) is not None, is_reusable)

    def test_a_text_that_each_job_names_is_never_evicted(self):
        self.enterContext(mock.patch.object(answers, "MAX_RECENT_PARTS", 2))
        self.setUp()
        self.send(1, "negative", is_reusable=True)
        for name in ("first", "second", "third"):
            self.begin_job()
            self.results.note_node({"node": "text", "result": "negative"})
            self.send(2, name, is_reusable=True)
        self.assertEqual((self.results.read_result("text"), self.results.read("first")), (1, None))


class Forwards(unittest.TestCase):
    def run_node(self, record, has_result=True, expects_replay=False):
        """Runs a decoder. Returns whether its forward's answer is stored, and the reasons for a replay."""
        reasons = []
        is_stored = []
        watch = ForwardWatch(lambda message, _: reasons.append(message["reason"]))
        job = dict(id=1, expects_replay=expects_replay, sampled=["decode"], adoptable=["decode"], original={})

        async def compute():
            is_stored.append(not watch.note_forward(mock.Mock(**{"of.routing.is_sampling": False})))
            return "outputs"

        self.assertEqual(asyncio.run(watch.run_node(job, "decode", record, compute, lambda: has_result)), "outputs")
        return is_stored, reasons

    def test_a_decoded_image_is_stored_only_once(self):
        self.assertEqual(self.run_node(lambda compute: compute()), ([False], []))
        self.assertEqual(self.run_node(lambda compute: compute(), False, expects_replay=True), ([True], []))

    def test_a_forward_without_a_result_needs_the_replay(self):
        _, reasons = self.run_node(lambda compute: compute(), has_result=False)
        self.assertEqual(reasons, ["a node, which calls a model, and has no result that ComfyUI can take"])

    def test_a_node_that_cannot_be_recorded_runs_once_and_needs_the_replay(self):
        async def refuse_before(compute):
            raise MustStay("has no key")

        async def fail_afterwards(compute):
            await compute()
            raise TypeError

        self.assertEqual(self.run_node(refuse_before), ([True], ["a node, which has no key"]))
        is_stored, (reason,) = self.run_node(fail_afterwards)
        self.assertEqual((len(is_stored), reason), (1, "a node, which cannot be compared with ComfyUI's (TypeError)"))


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
        in_job = frozenset(plan.child_prompt)
        placement = substitution.Placement("attic", (), in_job, keeps_loaders=True, adoptable=plan.adoptable)
        built = substitution.substitute(nodes, plan, placement, (), 0)
        self.assertEqual((built.separate, built.moved), ({"text", "patch"}, set()))
        self.assertEqual({name for name in nodes if built.nodes[name] != nodes[name]}, {"text", "patch"})
        self.assertEqual(
            [built.keyed_as[name] for name in ("lora", "sampler", "text.local")], ["lora", "sampler", "text"]
        )
        later = substitution.substitute(nodes, plan, placement, (), 1)
        self.assertNotEqual(later.nodes["text"], built.nodes["text"], "a text that ComfyUI has encoded would stay")


class Choice(Script):
    SETTINGS = WITH_AGENTS

    def begin_queue(self):
        self.warm_up()
        self.start(self.prompts(3))
        return self.job

    def test_a_plain_workflow_keeps_comfyuis_loaders(self):
        self.assertEqual(self.begin_queue().replay_reason, "")

    def test_a_child_caches_the_models_of_two_loaders_apart(self):
        loaders = []
        for name in ("UNETLoader", "UNETLoaderDisTorch2MultiGPU"):
            self.setUp()
            self.run_alone(model=node(name, unet_name="large.safetensors", weight_dtype="default"))
            loaders.append(requests.make_request(self.job, {}, payload.Cache())[0]["prompt"]["model"])
        self.assertEqual(loaders[0]["class_type"], loaders[1]["class_type"])
        self.assertNotEqual(*loaders)

    def test_an_unknown_node_with_a_model_needs_no_replay(self):
        self.run_alone(stack=node("OtherStack", model=["model", 0]), sampler=sampler(model=["stack", 0]))
        self.assertEqual(self.job.replay_reason, "")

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
