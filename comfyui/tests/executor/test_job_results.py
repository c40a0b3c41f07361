# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The way of a node's result from a child to its prompt."""

import contextlib
import os
import sys
import tempfile
import unittest
import weakref
from unittest import mock

import torch
from prompts import node, plan_of, sampler, unchanged

from comfyui import wire
from comfyui.comfy_internals.host import values
from comfyui.executor import substitution
from comfyui.node_outputs.calls import digests
from comfyui.workers.child import result_parts
from comfyui.workers.job_data import answers
from comfyui.workers.job_data.node_results import NodeResults
from comfyui.workers.protocol import payload, shared_memory

SMALL_PARTS = {"MAX_WHOLE_BYTES": 0, "PART_BYTES": 1000}
NAME = "name"


class Digests(unittest.TestCase):
    def setUp(self):
        self.enterContext(mock.patch.multiple(digests, MIN_COPY_BYTES=1, MAX_TOTAL_BYTES=200))
        self.enterContext(mock.patch.object(wire, "CHUNK_BYTES", 32))
        self.digest = digests.digest_tensor
        self.hash = self.enterContext(mock.patch.object(digests, "digest_tensor", wraps=digests.digest_tensor))
        self.recent = digests.RecentDigests()

    def test_an_equal_tensor_is_hashed_once_until_it_is_evicted(self):
        for value in (1, 2, 1, 3, 1, 2):
            tensor = torch.full((4, 6), float(value))
            self.assertEqual(self.recent.compute(tensor), self.digest(tensor))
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


def read_all(fill, length):
    fill(memoryview(body := bytearray(length)))
    return body


class Stores(unittest.TestCase):
    def setUp(self):
        self.enterContext(
            mock.patch.multiple(answers, MAX_RAM_BYTES=10, MAX_BYTES=40, MAX_RECENT_BYTES=40, CHUNK_BYTES=4)
        )
        self.folder = self.enterContext(tempfile.TemporaryDirectory())
        self.answers = answers.Answers(self.folder)
        self.addCleanup(self.answers.close)

    def add(self, *keys):
        for key in keys:
            self.answers.add(key, key.encode() * 10)

    def test_answers_spill_to_disk_and_are_bounded(self):
        self.add(*"abcd")
        self.assertEqual([self.answers.find(key, read_all) for key in "dacb"], [key.encode() * 10 for key in "dacb"])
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

    def test_later_job_finds_a_text_of_the_same_gpu(self):
        recent = answers.RecentParts()
        first, same, other = (answers.Answers(self.folder, recent, gpu) for gpu in ("attic", "attic", "loft"))
        first.add("t", b"t" * 10, is_shared=True)
        first.add("s", b"s" * 10)
        first.close()
        self.assertEqual(
            (same.find("t", read_all), same.find("s", read_all), other.find("t", read_all)), (b"t" * 10, None, None)
        )
        for key in "uvwx":
            recent.add((key,), b"0" * 10)
        self.assertIsNone(same.find("t", read_all))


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


@unittest.skipUnless(sys.platform in ("linux", "win32"), "other systems use the pipe")
class SharedMemory(unittest.TestCase):
    """One process is both the child and ComfyUI."""

    def setUp(self):
        self.enterContext(mock.patch.object(result_parts, "MAX_WHOLE_BYTES", 1000))
        self.enterContext(mock.patch.object(answers, "MAX_RAM_BYTES", 0))
        self.enterContext(mock.patch.object(values, "MIN_MAPPED_BYTES", 1000))
        self.answers = answers.Answers(spare_ram_bytes=10_000)
        self.addCleanup(self.answers.close)
        self.results = NodeResults(self.answers)
        self.mappings = []

    def offer(self, job_id, name, address):
        with contextlib.suppress(OSError):
            self.answers.attach(name, address)
            self.mappings.append(weakref.ref(self.answers._mappings[name]))
            return True
        return False

    def send(self, value, name=NAME):
        return result_parts.send_in_shared_memory(self.results.add_part, self.offer, 1, name, value)

    def test_comfyui_gets_aligned_tensors_and_only_large_ones_keep_the_memory(self):
        video = torch.rand(3, 5, 7, 11).movedim(1, -1)
        value = [b"odd", torch.empty(0, 2), video, torch.arange(7), video]
        expected = payload.encode(value, "")
        self.assertEqual(self.send(value), self.answers.size)
        video.zero_()  # A later node of the job may do that.
        read = self.results.read(NAME)
        self.assertEqual(payload.encode(read, ""), expected)
        self.assertEqual([tensor.data_ptr() % values.ALIGNMENT for tensor in read[2:]], [0, 0, 0])
        self.assertIsNone(self.results.read(NAME), "the first reader may have written into it")
        self.answers.close()
        self.assertIn(read[2].fill_(0.5).numpy().tobytes(), self.mappings[0]()[:])
        small = read[3]
        del read
        self.assertEqual((self.mappings[0](), small.tolist()), (None, [*range(7)]))

    def test_a_small_result_and_one_beyond_the_spare_ram_are_left_to_the_pipe(self):
        sizes = [self.send(torch.rand(count), str(index)) for index, count in enumerate((10, 2000, 2000))]
        self.assertEqual([bool(size) for size in sizes], [False, True, False])
        self.assertEqual(self.answers.size, sizes[1])

    def test_a_discarded_job_frees_its_memory_and_takes_no_more(self):
        self.send(torch.rand(500))
        self.answers.discard()
        self.assertEqual((self.mappings[0](), self.results.read(NAME)), (None, None))
        self.assertEqual(self.send(torch.rand(500), "later"), 0)

    def test_a_result_is_lost_if_its_child_ends_while_it_writes(self):
        with mock.patch.object(values, "write", side_effect=SystemExit), self.assertRaises(SystemExit):
            self.send(torch.rand(500))
        self.assertIsNone(self.results.read(NAME))

    @unittest.skipUnless(sys.platform == "linux", "Windows has no fork")
    def test_a_write_does_not_reach_another_mapping(self):
        """A forked process has such a mapping."""
        address, file = shared_memory.create(3)
        with file:
            first, second = shared_memory.attach(address), shared_memory.attach(address)
            file.write(b"old")
        first[:1] = b"O"
        self.assertEqual((first[:], second[:]), (b"Old", b"old"))

    @unittest.skipUnless(sys.platform == "linux", "Windows has no descriptors")
    def test_another_size_or_another_file_with_the_same_descriptor_is_not_mapped(self):
        address, file = shared_memory.create(100)
        with file, self.assertRaises(OSError):
            shared_memory.attach({**address, "size": 101})
        with shared_memory.create(100)[1], self.assertRaises(OSError):
            shared_memory.attach(address)


class CacheKeys(unittest.TestCase):
    def test_only_the_data_from_another_gpu_gets_keys_of_its_own(self):
        lora = node("LoraLoader", model=["model", 0], clip=["clip", 0])
        nodes = unchanged(
            lora=lora,
            text=node("CLIPTextEncode", clip=["lora", 1], text="a lighthouse"),
            image=node("LoadImage"),
            patch=node("OtherStack", model=["lora", 0], image=["image", 0], weight=1.0),
            sampler=sampler(model=["patch", 0]),
        )
        plan = plan_of(nodes)
        job = plan.find_job()
        in_job = frozenset(job.child_prompt)
        placement = substitution.Placement("attic", (), in_job, keeps_loaders=True, adoptable=job.adoptable)
        built = substitution.substitute(nodes, plan, placement, (), 0)
        self.assertEqual((built.separate, built.moved), ({"text", "patch"}, set()))
        self.assertEqual({name for name in nodes if built.nodes[name] != nodes[name]}, {"text", "patch"})
        self.assertEqual(
            [built.keyed_as[name] for name in ("lora", "sampler", "text.local")], ["lora", "sampler", "text"]
        )
        later = substitution.substitute(nodes, plan, placement, (), 1)
        self.assertNotEqual(later.nodes["text"], built.nodes["text"], "a text that ComfyUI has encoded would stay")
