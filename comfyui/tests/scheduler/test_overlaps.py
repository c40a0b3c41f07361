# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Scripts for prompts that overlap, as with --max-concurrent-workflows."""

from scripted import Script

from comfyui.scheduler import events


class Overlaps(Script):
    def test_a_prompt_keeps_its_job_between_the_queue_and_its_turn(self):
        self.warm_up()
        self.start(self.prompts(1))
        job = self.job
        self.step(here=False, there=True)
        self.end_job()
        taken = self.queue.pop()
        self.post(events.QueueRead(self.state.revision, [], length=0, taken=2))
        self.post(events.PromptSuspended())
        self.assertIs(self.begin(taken.prompt, taken.id), job)
