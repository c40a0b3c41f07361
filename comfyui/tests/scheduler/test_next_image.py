# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""An idle GPU prepares the prompt that Run would queue next."""

from prompts import plan_of
from scripted import SWITCH_ON, Script, node_error

from comfyui.scheduler.workers import planning


class NextImage(Script):
    SETTINGS = SWITCH_ON

    def setUp(self):
        super().setUp()
        self.configure(prepares_next=True)
        self.warm_up()

    def test_it_is_prepared_only_with_its_setting(self):
        self.configure(prepares_next=False)
        self.expect(1)
        self.assertEqual(self.state.jobs, {})
        self.configure(prepares_next=True)
        self.expect(1)
        self.assertEqual([entry["is_next"] for entry in self.read_tab()["prompts"]], [True])

    def test_it_is_not_prepared_if_its_adoption_saves_no_time(self):
        for _ in range(2):
            self.state.forecast.record_adoption(self.now, plan_of(self.prompt(1)), 6.0)
        self.expect(1)
        self.assertEqual(self.state.jobs, {})

    def test_child_ends_while_a_prepared_image_waits(self):
        self.expect(1)
        self.step(here=False, there=True)
        self.end_job()
        self.assertEqual((self.wait(3601), len(self.state.pool)), (planning.IDLE_SECONDS, 0))
        self.assertIsNotNone(self.begin(self.prompt(1)))

    def test_presses_without_pauses_alternate_between_the_gpus(self):
        served = []
        for seed in range(1, 7):
            self.enqueue([self.prompt(seed)])
            self.expect(seed + 1)
            served.append(self.begin_next() is not None)
            if not served[-1]:
                if self.job.is_done:
                    self.end_job(node_error("interrupted"))
                self.step(there=True)
                self.end_job()
            self.end()
            self.tick()
        self.assertEqual(served, [False, True] * 3)
