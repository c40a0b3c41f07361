# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The core's decisions about the memory of other GPUs."""

from scripted import Script, make_gpu

from comfyui.scheduler import actions, events
from comfyui.scheduler.gpus import Household


class Memory(Script):
    def setUp(self):
        super().setUp()
        self.household = Household((make_gpu(device="cuda:0"),))
        self.tick()
        self.enqueue(self.prompts(8))
        self.begin(self.prompt(0))
        self.tick()

    def test_gpu_that_is_switched_off_is_emptied_once_its_job_has_ended(self):
        job = self.job
        self.household = Household((make_gpu(device="cuda:0", is_on=False, absence="it is switched off"),))
        self.tick()
        self.assertEqual(self.list_actions(actions.FreeGPU), [])
        self.post(events.JobEnded(job.id))
        self.tick()
        self.wait(60)
        self.assertEqual([action.gpu for action in self.list_actions(actions.FreeGPU)], ["attic/cuda:0"])

    def test_free_waits_for_the_end_of_a_queue_that_needs_the_models(self):
        job = self.job
        self.end()
        self.ask(events.FreeRequested({"free_memory": True}), actions.KeepModels)
        self.post(events.CacheEmptied())
        self.assertFalse(job.is_done)
        self.assertEqual(self.list_actions(actions.FreeCluster), [])
        self.queue = []
        self.tick()
        self.assertEqual([action.flags for action in self.list_actions(actions.FreeCluster)], [{"free_memory": True}])
        self.assertEqual(self.post(events.FreeRequested({"free_memory": True})), [actions.UnloadGuest("attic")])
