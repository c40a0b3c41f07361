# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The parts of sampling ahead that import ComfyUI's executor, which is replaced by stubs here."""

import collections
import importlib
import io
import os
import sys
import threading
import types
import unittest
from unittest import mock

import comfy.samplers
import folder_paths
import torch
from test_lookahead import CLASSES, node, plan

from comfyui import lookahead
from comfyui.lookahead import channel, pool
from comfyui.lookahead.forecast import Pace

PACKS = os.path.join(os.sep, "custom_nodes")
CacheEntry = collections.namedtuple("CacheEntry", "ui outputs")


class Cache(dict):
    get_local, set_local = dict.get, dict.__setitem__


class Case(unittest.TestCase):
    def setUp(self):
        execution = mock.Mock(CacheEntry=CacheEntry)
        progress = mock.Mock(ProgressHandler=type("ProgressHandler", (), {"__init__": lambda self, name: None}))
        stubs = {"execution": execution, "comfy_execution": mock.Mock(progress=progress), "comfy_execution.graph": mock.Mock()}
        self.patch(mock.patch.dict(vars(lookahead)))  # the modules below must not outlive their stubs
        self.patch(mock.patch.dict(sys.modules, {**stubs, "PIL": mock.Mock()}))
        self.patch(mock.patch.object(folder_paths, "get_folder_paths", lambda name: [PACKS], create=True))

    def patch(self, patcher):
        patcher.start()
        self.addCleanup(patcher.stop)

    def load(self, name):
        return importlib.import_module(f"comfyui.lookahead.{name}")


class Turns(Case):
    def make_turn(self, job):
        dispatcher = mock.Mock(lock=threading.Condition(), held={})
        dispatcher.find_job.return_value, dispatcher.is_worth_waiting.return_value = job, False
        dispatcher.stamper.stamp.return_value = {}
        executor = mock.Mock(caches=types.SimpleNamespace(outputs=Cache()))
        running = types.SimpleNamespace(item=mock.Mock(plan=plan()))
        return self.load("turn").Turn(dispatcher, running, executor), dispatcher, executor.caches.outputs

    def test_nodes_after_the_sampler_draw_the_noise_that_follows_its_seed(self):
        worker = object.__new__(self.load("worker").Worker)
        worker._pipe, worker._pipe_lock, worker._job, worker._unsent = io.BytesIO(), threading.Lock(), {"id": 1}, ["sampler"]
        torch.manual_seed(7)
        latent = torch.randn(4)
        worker._executor = mock.Mock(caches=types.SimpleNamespace(outputs=Cache(sampler=CacheEntry(None, [[latent]]))))
        with mock.patch.object(self.load("worker").our_nodes.CLUSTER, "last_image", None):
            worker._send_results()
        want = torch.randn(4)

        job = pool.Job(plan(), "attic", {}, Pace(0.0))
        job.record(0.0, *channel.receive(io.BytesIO(worker._pipe.getvalue())))
        turn, _, cache = self.make_turn(job)
        torch.manual_seed(8)
        turn.begin()
        self.assertTrue(torch.equal(cache["sampler"].outputs[0][0], latent))
        self.assertTrue(torch.equal(torch.randn(4), want))

    def test_broken_queued_prompt_does_not_fail_the_running_one(self):
        turn, dispatcher, _ = self.make_turn(None)
        dispatcher.find_missing_inputs.side_effect = KeyError("a link to a missing node")
        turn.begin()
        with self.assertLogs("distorch", "ERROR"):
            turn.start_handler("sampler", None, "id")


class Start(Case):
    def test_pack_that_patches_sampling_later_discards_results(self):
        module = self.load("dispatcher")
        dispatcher, job = module.Dispatcher(mock.Mock()), pool.Job(plan(), "attic", {}, Pace(0.0))
        dispatcher._thread = dispatcher.stamper = mock.Mock()
        self.patch(mock.patch.object(module.Catalog, "classify", lambda self, name: CLASSES[name]))
        prompt = {**job.plan.child_prompt, "save": node("Save", images=["decode", 0])}

        def has_result():
            dispatcher._jobs[job.plan.key] = job
            return dispatcher.find_job(dispatcher.begin(prompt, "id", {}, ["save"])) is job

        self.assertTrue(has_result())
        replacement = eval(compile("lambda: None", os.path.join(PACKS, "other", "patch.py"), "eval"))
        with mock.patch.object(comfy.samplers, "sampling_function", replacement, create=True):
            self.assertFalse(has_result())
        self.assertTrue(has_result())

    def test_child_finds_comfyui_before_the_modules_of_other_packs(self):
        folders = {f"get_{name}_directory": str for name in ("input", "temp")}
        self.patch(mock.patch.multiple(folder_paths, create=True, folder_names_and_paths={}, **folders))
        with mock.patch.object(sys, "path", [os.path.join(PACKS, "other"), *sys.path]):
            path = self.load("settings").describe_comfyui([])["path"]
        self.assertEqual(path[:2], [os.path.dirname(folder_paths.__file__), os.path.join(PACKS, "other")])

    def test_unknown_executor_leaves_the_pack_usable(self):
        instance = types.SimpleNamespace(prompt_queue=object())  # it lacks queue_updated
        sys.modules["server"] = types.SimpleNamespace(PromptServer=types.SimpleNamespace(instance=instance))
        sys.modules["comfy_execution.caching"] = mock.Mock()
        with self.assertLogs("distorch", "WARNING"):
            lookahead.install()
        self.assertEqual(lookahead.status(), {"prompts": [], "note": lookahead.UNKNOWN_COMFYUI})
