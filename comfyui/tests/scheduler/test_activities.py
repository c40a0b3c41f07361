# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The tab shows what each GPU does now."""

from scripted import Script

from comfyui.scheduler import events


class Activities(Script):
    def test_a_gpu_that_has_lost_its_models_loads_before_it_computes(self):
        self.warm_up()
        self.report(events.GuestClosed("attic"))
        self.start([self.prompt(seed) for seed in range(1, 6)])
        self.assertFalse(self.job.is_loading, "it is a job for the queue, and no warm-up")
        self.assertEqual(self.read_tab()["activities"]["attic"]["kind"], "loading")
        self.step([1], here=False, there=True)
        self.assertEqual(self.read_tab()["activities"]["attic"]["kind"], "queued")

    def test_a_gpus_present_job_replaces_its_finished_one(self):
        self.warm_up()
        self.start([self.prompt(seed) for seed in range(1, 6)])
        finished = self.job
        self.step(here=False, there=True)
        self.end_job()
        self.tick()
        self.assertIsNot(self.job, finished)
        self.step([1], here=False, there=True)
        self.assertEqual(self.read_tab()["activities"]["attic"]["kind"], "queued")
