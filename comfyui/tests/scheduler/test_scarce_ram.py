# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Which GPU keeps its child if the RAM is short."""

from scripted import make_gpu

from comfyui.scheduler import events
from comfyui.scheduler.gpus import Household
from comfyui.scheduler.timing.estimates import Estimate, Estimates
from comfyui.scheduler.timing.forecast import HERE
from scheduler.test_routes import ATTIC, Routes


class RAMForTwoChildren(Routes):
    SECONDS = {"den/cuda:1": 4, "den/cuda:2": 40, "den/cuda:3": 8}

    def make_gpus(self, count):
        fields = {"direct_obstacle": "", "is_local": True, "memory_bytes": 8, "free_bytes": 8}
        names = list(self.SECONDS)[:count]
        return Household(tuple(make_gpu(name, uuid=name, device=name[4:], **fields) for name in names))

    def test_the_slowest_gpu_yields_its_child_to_a_gpu_that_joins(self):
        self.estimates = Estimates({place: Estimate(seconds) for place, seconds in {HERE: 4, **self.SECONDS}.items()})
        self.household = self.make_gpus(2)
        self.tick()
        self.start(self.prompts(12))
        for _ in range(3):
            self.make_ready()
        self.enqueue([])
        self.tick()
        for job in self.state.list_active_jobs():
            self.report(events.JobEnded(job.id))
        self.assertEqual({child.gpu for child in self.state.pool.list_idle()} - {ATTIC}, {"den/cuda:1", "den/cuda:2"})
        self.facts["ram_shortage"] = "this PC has too little RAM"
        self.household = self.make_gpus(3)
        self.enqueue(self.prompts(12, first_seed=20))
        self.tick()
        self.assertEqual([child.gpu for child in self.state.pool.list_direct()], ["den/cuda:1"])
