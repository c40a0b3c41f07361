# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Which GPU keeps a prompt after a miss, and which one keeps its child if the RAM is short."""

from scripted import make_gpu

from comfyui.lookahead.core import actions, events
from comfyui.lookahead.core.gpus import Household
from comfyui.lookahead.core.timing.estimates import Estimate, Estimates
from comfyui.lookahead.core.timing.forecast import HERE
from scheduler.test_routes import ATTIC, Routes


class MissOnSlowGPU(Routes):
    GPU_FIELDS = {"accepts_guests": True}

    def setUp(self):
        super().setUp()
        self.expect_times(8, 80)
        for route in ("here", ATTIC):
            self.configure(route=route)
            self.run_image()
        self.run_image(self.prompt(1))
        self.run_image()

    def decide_after_miss(self, nodes=None):
        self.assertEqual(self.reach_turn(nodes).gpu, ATTIC)
        return self.ask(events.ForwardDiffered(), actions.Decision).choice

    def test_a_chosen_gpu_keeps_the_prompt(self):
        self.assertIs(self.decide_after_miss(), actions.Choice.USE_JOB)

    def test_the_gpu_of_a_picked_image_keeps_the_prompt(self):
        self.configure()
        self.assertIs(self.decide_after_miss(self.prompt(1)), actions.Choice.USE_JOB)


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
