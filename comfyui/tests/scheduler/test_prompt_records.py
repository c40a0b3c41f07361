# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The record of where each prompt ran, and why."""

from scripted import SECOND_GPU, Script

from comfyui.lookahead.core import events


class Records(Script):
    GPU = SECOND_GPU

    def list_records(self):
        return [f"{record['machine']}: {record['reason']}" for record in self.read_tab()["records"]]

    def test_each_prompt_of_a_queue(self):
        self.warm_up()
        self.start(self.prompts(4))
        self.step(there=True)
        self.end_job()
        self.begin_next()
        self.begin_next(has_hits=True)
        self.step()
        self.begin_next()
        self.post(events.Noted("its model was replaced"))
        self.begin_next()
        expected = [
            ": no other GPU is ready",
            ": no other route would make one image clearly faster",
            "attic: it was sampled ahead",
            ": the other GPUs had other prompts to sample",
            ": its model was replaced",
        ]
        self.assertEqual(self.list_records(), expected)

    def test_a_prompt_that_was_sampled_ahead_has_its_jobs_time(self):
        self.warm_up()
        self.start(self.prompts(1))
        self.step(there=True)
        self.end_job()
        self.begin_next()
        self.now += 0.25
        self.end(has_hits=True)
        record = self.read_tab()["records"][-1]
        self.assertEqual((record["machine"], record["seconds"], record["work_seconds"]), ("attic", 0.25, 4.0))

    def test_last_prompt_has_the_reason_that_the_tab_gave(self):
        self.enqueue(self.prompts(1))
        self.begin(self.prompt(0))
        self.tick()
        self.begin_next()
        self.end()
        self.assertIn("distorch is still starting", self.list_records()[-1])

    def test_prompt_with_the_switch_off(self):
        self.configure(uses_other_gpus=False)
        self.begin(self.prompt(0))
        self.end(is_success=False)
        self.assertEqual(self.list_records(), [": the switch Use my other GPUs is off"])
