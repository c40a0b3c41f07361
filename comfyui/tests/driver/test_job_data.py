# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""What the driver makes of the core's jobs: their requests, their stored answers, and the demand for replicas."""

import types
import unittest
from unittest import mock

import torch
from prompts import CATALOG, node, plan_of, unchanged
from scripted import SWITCH_OFF, WITH_AGENTS, Script, make_gpu

from comfyui.checking.automatic import Checker
from comfyui.endpoint import demo_model
from comfyui.endpoint import state as endpoint_state
from comfyui.errors import ClusterError
from comfyui.forwards import replicas
from comfyui.forwards import state as forwards_state
from comfyui.lookahead.core import actions, events
from comfyui.lookahead.core.gpus import Candidates, Household
from comfyui.lookahead.core.queued import Queued
from comfyui.lookahead.core.timing.pace import Change
from comfyui.lookahead.core.workers.job import ClusterFault, Job, Purpose
from comfyui.lookahead.driver.effects import Effects
from comfyui.lookahead.driver.hardware import memory
from comfyui.lookahead.driver.job_data import copies
from comfyui.lookahead.driver.job_data.early_copies import EarlyCopies
from comfyui.lookahead.driver.job_data.preparation import JobData, Preparer
from comfyui.lookahead.driver.planning import files
from comfyui.lookahead.executor.running import RunningPrompt
from comfyui.lookahead.executor.substituter import Substituter
from comfyui.lookahead.executor.turn import Turn
from comfyui.lookahead.protocol import payload


def read_all(fill, length):
    fill(memoryview(body := bytearray(length)))
    return body


class Prepared(Script):
    """The real driver prepares the jobs, and keeps their answers. The cluster's answers are fixed."""

    SETTINGS = WITH_AGENTS

    def setUp(self):
        super().setUp()
        self.enterContext(mock.patch.object(endpoint_state.cluster, "client"))
        self.read_revisions = self.enterContext(mock.patch.object(files, "read_revisions", return_value={}))
        self.has_free_memory = self.enterContext(mock.patch.object(demo_model, "has_free_memory", return_value=True))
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

    def keep(self, answer, key="text"):
        self.effects.children._keep_answer(self.job.id, key, answer, None, 0.0, 0.0)

    def test_job_has_the_clusters_loaders_for_one_gpu(self):
        self.warm_up()
        self.start(self.prompts(2))
        request = self.requests[-1]
        self.assertEqual((self.list_started(), request["original"]), (["1"], self.prompt(1)))
        self.assertEqual({request["prompt"][name]["inputs"]["excludes"] for name in ("model", "clip", "vae")}, {"den"})
        self.assertEqual(list(request["final"]), ["decode"])

    def test_job_whose_files_cannot_be_read_names_the_error(self):
        self.read_revisions.side_effect = OSError("no such file")
        self.start(self.prompts(1))
        self.assertEqual(self.list_sent(), [])
        self.assertIn("cannot start: no such file", self.read_tab()["note"])
        self.assertEqual([failure["stage"] for failure in self.read_tab()["failures"]], ["prepare"])

    def test_each_readiness_job_runs_on_one_gpu_without_the_childs_cache(self):
        self.tick()
        self.make_ready()
        self.household = Household((make_gpu(driver="610.0"),))
        self.tick()
        first, second = self.requests
        self.assertEqual((first["targets"], first["prompt"]["model"]["inputs"]["excludes"]), (["check"], "den"))
        self.assertNotEqual(first["epoch"], second["epoch"])

    def test_readiness_job_is_not_sent_to_a_full_gpu(self):
        self.has_free_memory.return_value = False
        self.tick()
        self.make_ready()
        self.assertEqual(self.list_sent(Purpose.READINESS), [])
        self.assertIn("too full", self.read_readiness())

    def test_demo_model_is_released_until_the_cluster_answers(self):
        self.tick()
        with mock.patch.object(demo_model, "release", side_effect=[ClusterError("no answer"), None]) as release:
            for count in (1, 2):
                self.make_ready()
                (*_, action) = self.list_actions(actions.ReleaseDemoModel)
                self.effects._request(action)
                self.assertEqual(len(self.list_actions(actions.ReleaseDemoModel)), count)
        self.tick()
        self.assertEqual(len(self.list_actions(actions.ReleaseDemoModel)), 2)
        release.assert_called_with(mock.ANY, "attic")

    def test_core_learns_the_size_and_the_fault_of_each_answer(self):
        self.start(self.prompts(1))
        for answer, fault in (
            (b"12", ClusterFault.NONE),
            (ClusterError("no replica", "conflict"), ClusterFault.REFUSAL),
            (ClusterError("any text", "unavailable"), ClusterFault.OUTAGE),
        ):
            self.keep(answer)
            self.assertEqual((self.job.answer_bytes, self.job.cluster_fault), (2, fault))

    def test_exclusion_discards_finished_answers_and_encoded_texts(self):
        self.warm_up()
        self.start(self.prompts(1))
        answers = self.effects.jobs[self.job.id].answers
        epoch = self.requests[-1]["epoch"]
        self.keep(b"wrong")
        self.step(there=True)
        self.end_job()
        self.assertEqual(answers.find("text", read_all)[1], b"wrong")
        self.post(events.ExclusionsRead(("attic",)))
        self.assertEqual((len(answers), answers.size, self.state.jobs), (0, 0, {}))
        self.enqueue([self.prompt(2), self.prompt(3)])
        self.tick()  # The user has overridden the exclusion.
        self.assertIsNone(self.effects.jobs[self.job.id].answers.find("text", read_all))
        self.assertNotEqual(self.requests[-1]["epoch"], epoch)

    def test_running_prompt_loses_only_the_requests_to_a_lost_gpu(self):
        self.effects.forwards = mock.Mock(gpu="attic")
        for gpu in ("loft", "attic"):
            self.effects._carry_out(actions.FailForwards(gpu, f"{gpu} is paused"))
        self.effects.forwards.fail.assert_called_once_with("attic is paused")

    def test_early_copy_goes_to_the_gpus_pc(self):
        plan = plan_of(unchanged())
        with mock.patch.object(copies, "CopyStarter") as starter, mock.patch.object(copies, "read_progress") as read:
            early_copies = EarlyCopies()
            early_copies.follow(0.0, [(plan, "attic/cuda:1")], [])
        starter().start.assert_called_once_with(plan.child_prompt, "attic")
        self.assertEqual(early_copies.progress, (read.return_value,))


class DirectObstacles(unittest.TestCase):
    def test_ram_that_holds_the_models_only_once_names_the_largest_loader(self):
        plan = plan_of(unchanged(clip=node("CLIPLoader", clip_name="t5.safetensors", type="flux")))
        job = Job(
            1, Queued("", 0, {}, plan, {}), plan.cut(lambda _: False), "den/cuda:1", Purpose.QUEUED, "", mock.Mock()
        )
        job.is_direct = True
        job.pace.change = Change.FILES
        self.enterContext(
            mock.patch.object(files, "measure_models", lambda *nodes: sum(map(CATALOG.measure_models, nodes)))
        )
        self.enterContext(mock.patch.multiple(memory, has_dynamic_vram=lambda: False, measure_available_ram=lambda: 0))
        outcome = Preparer(Checker(), list).prepare(actions.PrepareJob(job, {}, 0), JobData(job))
        self.assertIn(
            "node model (UNETLoader) must stay in ComfyUI: a second copy of the models needs 2.0 GiB", outcome.error
        )


class Demands(Script):
    SETTINGS = SWITCH_OFF

    def setUp(self):
        super().setUp()
        self.enterContext(mock.patch.object(forwards_state, "replicas", replicas.Directory()))
        self.effects = Effects(self.post, None, None, None, None, Checker())
        self.target = mock.Mock(part="flux")

    def carry_out(self, action):
        super().carry_out(action)
        if isinstance(action, actions.ExpectQueue):
            self.effects.submit(action)

    def test_first_plan_is_requested_for_the_whole_queue(self):
        self.candidates = Candidates(spare_count=1)
        self.start(self.prompts(2))
        self.post(events.SamplingBegan())
        routing = replicas.Routing()
        routing.expect(replicas.Demand(1, 4, False))
        self.assertEqual(routing.query(self.target), "?ready=3&expected=8&any_class=true")
        self.end()
        self.assertEqual(routing.query(self.target), "?ready=1&expected=4&any_class=false")

    def test_sampler_does_not_depend_on_an_earlier_tick(self):
        self.enqueue(self.prompts(2))
        self.begin(self.prompt(0))
        running = RunningPrompt(self.state.running.item, None)
        empty_cache = types.SimpleNamespace(get_local=lambda node: None)
        Turn(self, Substituter(), None, None, running, empty_cache).start_handler("sampler", None, "0")
        self.assertEqual(self.list_actions(actions.ExpectQueue)[-1].demand.prompts, 3)

    def test_earlier_queues_count_towards_a_replica(self):
        answer = {"timing": '{"stages": [{"node_name": "den", "device": "cpu", "compute_seconds": 1}]}'}
        self.start(self.prompts(1))
        self.post(events.SamplingBegan())
        replicas.Routing().record(self.target, 0, {}, answer, 4)
        self.end()
        replicas.Routing().record(self.target, 0, {}, answer, 4)  # This one is outside a queue.
        self.assertIn("expected=9", forwards_state.replicas.find(self.target).query(replicas.Demand(2, 8, True)))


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
        nodes = plan_of(unchanged()).child_prompt
        checked = {("vae", "ae.safetensors"): {"warning": ""}}
        self.enterContext(mock.patch.object(endpoint_state.cluster, "_checked", checked))
        files.check_copies(nodes)
        checked["vae", "ae.safetensors"]["warning"] = "the copies on den and attic differ"
        self.assertRaisesRegex(ClusterError, "den and attic differ", files.check_copies, nodes)
