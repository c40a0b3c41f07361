# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""What the driver makes of the core's jobs: their requests and their stored results."""

import unittest
from unittest import mock

import torch
from prompts import CATALOG, node, plan_of, unchanged
from scripted import Script, make_gpu

from comfyui.checks.automatic import Checker
from comfyui.cluster.endpoint import state as endpoint_state
from comfyui.errors import ClusterError
from comfyui.executor.driver import copies
from comfyui.executor.driver.effects import Effects
from comfyui.node_outputs.outputs import torch_settings
from comfyui.scheduler import actions, events
from comfyui.scheduler.gpus import Household
from comfyui.scheduler.queued import Queued
from comfyui.scheduler.timing.pace import Change
from comfyui.scheduler.workers.job import Job, Purpose
from comfyui.workers.hardware import memory
from comfyui.workers.job_data import requests
from comfyui.workers.job_data.preparation import JobData, Preparer
from comfyui.workers.planning import files
from comfyui.workers.protocol import payload


class Prepared(Script):
    """The real driver prepares the jobs, and keeps their results."""

    def setUp(self):
        super().setUp()
        self.effects = Effects(self.post, None, None, None, None, Checker())
        self.requests = []

    def prepare(self, action):
        data = JobData(action.job)
        self.effects.jobs[action.job.id] = data
        outcome = self.effects.preparer.prepare(action, data)
        self.requests += [data.request] if data.request else []
        return outcome

    def carry_out(self, action):
        super().carry_out(action)
        if isinstance(action, actions.DiscardJob):
            self.effects._carry_out(action)

    def keep(self, value):
        data = payload.encode(value, "")
        part = {"name": "text", "size": len(data), "number": 0, "is_last": True, "is_reusable": True}
        self.effects.children.note_job_message({"type": "part", "id": self.job.id, **part}, data)
        return len(data)

    def test_job_has_the_users_loaders(self):
        self.warm_up()
        self.start(self.prompts(2))
        request = self.requests[-1]
        self.assertEqual((self.list_started(), request["original"]), (["1"], self.prompt(1)))
        self.assertEqual(request["prompt"], {name: value for name, value in self.prompt(1).items() if name != "save"})
        self.assertEqual(request["final"], ["decode"])

    def test_job_lacks_a_setting_that_a_running_node_has_changed(self):
        initial = torch_settings.read()
        self.addCleanup(torch_settings.write, initial)
        between_nodes = self.effects.preparer.torch_settings
        with between_nodes.running_node():
            torch_settings.write({"default_dtype": "torch.float64"})
            self.warm_up()
            self.start(self.prompts(2))
        self.assertEqual(self.requests[-1]["torch_settings"], initial)
        self.assertEqual(between_nodes.read()["default_dtype"], "torch.float64")  # The node has left it.

    def test_job_that_cannot_be_prepared_names_the_error(self):
        self.enterContext(mock.patch.object(requests, "make_request", side_effect=OSError("no such file")))
        self.start(self.prompts(1))
        self.assertEqual(self.list_sent(), [])
        self.assertIn("no such file", self.read_tab()["note"])

    def test_each_readiness_job_runs_without_the_childs_cache(self):
        self.tick()
        self.make_ready()
        self.household = Household((make_gpu(driver="610.0"),))
        self.tick()
        first, second = self.requests
        self.assertEqual(first["targets"], ["check"])
        self.assertNotEqual(first["epoch"], second["epoch"])

    def test_core_learns_the_size_of_each_result(self):
        self.start(self.prompts(1))
        self.assertEqual(self.keep("a text"), self.job.answer_bytes)

    def test_exclusion_discards_finished_answers_and_encoded_texts(self):
        self.warm_up()
        self.start(self.prompts(1))
        data = self.effects.jobs[self.job.id]
        epoch = self.requests[-1]["epoch"]
        self.keep("wrong")
        self.step(there=True)
        self.end_job()
        self.assertEqual(data.results.read("text"), "wrong")
        self.post(events.ExclusionsRead(("attic",)))
        self.assertEqual((len(data.answers), data.answers.size, self.state.jobs), (0, 0, {}))
        self.enqueue([self.prompt(2), self.prompt(3)])
        self.tick()  # The user has overridden the exclusion.
        self.assertIsNone(self.effects.jobs[self.job.id].results.read("text"))
        self.assertNotEqual(self.requests[-1]["epoch"], epoch)

    def test_the_progress_of_copies_is_that_of_the_gpus_pc(self):
        self.enterContext(mock.patch.object(endpoint_state.cluster, "client"))
        followed = copies.Copies()
        with mock.patch.object(copies, "read_progress") as read:
            followed.follow(0.0, ["attic/cuda:1"])
        self.assertEqual((read.call_args.args[1], followed.progress), ("attic", (read.return_value,)))


class DirectObstacles(unittest.TestCase):
    def test_ram_that_holds_the_models_only_once_names_the_largest_loader(self):
        plan = plan_of(unchanged(clip=node("CLIPLoader", clip_name="t5.safetensors", type="flux")))
        cut = plan.find_job().cut(lambda _: False)
        job = Job(1, Queued("", 0, {}, plan, {}), cut, "den/cuda:1", Purpose.QUEUED, "", mock.Mock())
        job.pace.change = Change.FILES
        self.enterContext(
            mock.patch.object(files, "measure_models", lambda *nodes: sum(map(CATALOG.measure_models, nodes)))
        )
        self.enterContext(mock.patch.multiple(memory, has_dynamic_vram=lambda: False, measure_available_ram=lambda: 0))
        outcome = Preparer(Checker(), list).prepare(actions.PrepareJob(job, {}, 0), JobData(job))
        self.assertIn(
            "node model (UNETLoader) must stay in ComfyUI: a second copy of the models needs 2.0 GiB", outcome.error
        )


class Data(unittest.TestCase):
    def test_unchanged_text_is_serialised_once(self):
        text = torch.ones(1)
        other = torch.zeros(1)
        cache = payload.Cache()
        first = cache.encode([[text]], "")
        self.assertIs(cache.encode([[text]], "")[1], first[1])
        self.assertEqual(payload.decode(cache.encode([[other]], "")[1]), [[other]])
        cache.keep_only(())
        self.assertIsNot(cache.encode([[text]], "")[1], first[1])

    def test_file_whose_copies_differ_is_not_substituted(self):
        nodes = plan_of(unchanged()).split.replacements
        checked = {("vae", "ae.safetensors"): {"warning": ""}}
        self.enterContext(mock.patch.object(endpoint_state.cluster, "_checked", checked))
        files.check_copies(nodes)
        checked["vae", "ae.safetensors"]["warning"] = "the copies on den and attic differ"
        self.assertRaisesRegex(ClusterError, "den and attic differ", files.check_copies, nodes)
