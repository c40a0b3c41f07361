# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The safeguards that make an adopted output equal to that of a new ComfyUI."""

import asyncio
import os
import pathlib
import random
import tempfile
import unittest
from unittest import mock

from comfyui.comfy_internals.host import file_stamps
from comfyui.node_outputs.outputs import absent
from comfyui.workers.child import fresh_cache
from comfyui.workers.job_data.node_results import NodeResults
from executor.test_output_adoption import CONDITIONS, RESULT, make_adoption


class FileStamps(unittest.TestCase):
    def test_a_new_file_changes_the_folder_that_a_node_has_listed(self):
        folder = self.enterContext(tempfile.TemporaryDirectory())
        os.utime(folder, (0, 0))  # The clock of a file system is coarse.
        stamps = {folder: file_stamps.stamp(folder)}
        self.assertEqual(file_stamps.find_changed(stamps), "")
        pathlib.Path(folder, "wildcards.txt").touch()
        self.assertEqual(file_stamps.find_changed(stamps), folder)

    def test_a_file_that_a_node_has_missed_changes_when_it_appears(self):
        path = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()), "wildcards.txt")
        stamps = {str(path): file_stamps.stamp(str(path))}
        self.assertEqual(file_stamps.find_changed(stamps), "")
        path.touch()
        self.assertEqual(file_stamps.find_changed(stamps), str(path))

    def test_a_folder_that_a_node_has_only_found_changes_when_it_disappears(self):
        folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()), "wildcards")
        folder.mkdir()
        os.utime(folder, (0, 0))
        name = file_stamps.name_existence(str(folder))
        stamps = {name: file_stamps.stamp(name)}
        os.utime(folder)
        self.assertEqual(file_stamps.find_changed(stamps), "")
        folder.rmdir()
        self.assertEqual(file_stamps.find_changed(stamps), str(folder))


class PassedNodes(unittest.TestCase):
    def test_a_later_report_adds_to_the_earlier_ones(self):
        calls = NodeResults(mock.Mock())
        calls.note_passed(["loader"])
        calls.note_passed(["text"])
        self.assertEqual([calls.is_left_out(node) for node in ("loader", "text", "sampler")], [True, True, False])


class OutdatedNode(unittest.TestCase):
    def test_its_descendants_run_again_too(self):
        path = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()), "wildcards.txt")
        path.write_bytes(b"a fox")
        prompt = {"wildcard": {"inputs": {}}, "text": {"inputs": {"text": ["wildcard", 0]}}, "latent": {"inputs": {}}}
        cache = mock.Mock(get_local=lambda _: mock.Mock(outputs=[]))
        cache.cache_key_set.get_data_key = str
        fresh = fresh_cache.FreshCache()
        fresh.begin_job(prompt, cache, ())
        for node in prompt:
            files = {str(path): file_stamps.stamp(str(path))} if node == "wildcard" else {}
            fresh.add(node, [], files, takes_model=False, has_changed_model=False)
        self.assertEqual(list(fresh.begin_job(prompt, cache, ())), list(prompt))
        path.write_bytes(b"a red panda")
        self.assertEqual(list(fresh.begin_job(prompt, cache, ())), ["latent"])


class RepeatedNode(unittest.TestCase):
    def test_it_draws_the_numbers_that_it_had_in_the_child(self):
        self.addCleanup(random.setstate, random.getstate())
        child = random.Random()
        child.setstate(random.getstate())
        drawn = child.random()
        result = {**RESULT, "outputs": [None], "generators_after": {"python": child.getstate()}}
        adoption = make_adoption(CONDITIONS, result, is_guest=False)
        call = mock.AsyncMock(side_effect=lambda *_: ([[random.random()]], {}, False, False))
        with mock.patch.object(adoption, "_compare_conditions"):
            (proxy,) = asyncio.run(adoption.run("upscale", call, object(), {}))[0]
        call.assert_not_called()
        self.assertEqual(asyncio.run(absent.complete({"value": proxy})), {"value": [drawn]})
        self.assertEqual(random.random(), child.random())


class PatchedLoader(unittest.TestCase):
    def test_each_of_its_changed_patchers_is_restored(self):
        patchers = [mock.Mock(), mock.Mock()]
        prompt = {"checkpoint": {"class_type": "CheckpointLoaderSimple", "inputs": {}}}
        cache = mock.Mock(get_local=lambda _: mock.Mock(outputs=[]))
        fresh = fresh_cache.FreshCache()
        fresh.begin_job(prompt, cache, ())
        fresh.add("checkpoint", [], {}, takes_model=False, has_changed_model=False).patchers.extend(patchers)
        self.assertEqual(list(fresh.begin_job(prompt, cache, ())), ["checkpoint"])
        self.assertEqual([patcher.restore.call_count for patcher in patchers], [1, 1])
