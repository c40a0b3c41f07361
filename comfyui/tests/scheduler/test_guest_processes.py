# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A guest's job starts a process on ComfyUI's PC only if one of its nodes must run there."""

import math

from prompts import node
from scripted import NO_RAM, Script, make_household

from comfyui.scheduler import actions, events
from comfyui.scheduler.options import Imports
from comfyui.scheduler.retries.failures import Failure
from comfyui.scheduler.workers.job import Purpose
from comfyui.workers.planning.plans import Entry


class GuestProcesses(Script):
    def with_pack_text(self, seed):
        text = node("CLIPTextEncode", clip=["clip", 0], text=["words", 0])
        return self.prompt(seed, words=node("OtherText", text=f"words {seed}"), text=text)

    def begin_queue(self, prompts):
        self.enqueue(prompts)
        self.begin(self.prompt(0))
        self.tick()

    def count_starts(self):
        return len(self.list_actions(actions.StartChild))

    def test_guests_pass_their_test_and_take_a_queue_without_any_memory_of_this_pc(self):
        self.facts.update(ram_shortage=NO_RAM)
        self.household = make_household("annex", "attic")
        self.tick()
        self.assertEqual(sorted(job.gpu for job in self.list_sent(Purpose.CHECK)), ["annex", "attic"])
        self.begin_queue(self.prompts(8))
        self.assertEqual(sorted(job.gpu for job in self.list_sent()), ["annex", "attic"])
        self.assertEqual((self.count_starts(), self.state.shortage), (0, ""))

    def test_a_job_with_a_data_node_waits_for_one_process_that_later_jobs_use(self):
        self.begin_queue([self.with_pack_text(seed) for seed in range(1, 9)])
        self.assertEqual((self.count_starts(), self.list_sent()), (1, []))
        self.make_ready()
        self.step(here=False, there=True)
        self.end_job()
        self.assertEqual((self.count_starts(), [job.needs_process for job in self.list_sent()]), (1, [True, True]))

    def test_comfyui_computes_such_a_prompt_if_no_process_fits(self):
        self.facts["ram_shortage"] = NO_RAM
        self.begin_queue([self.with_pack_text(1)])
        self.assertEqual((self.count_starts(), self.list_sent(), self.state.jobs), (0, [], {}))
        self.assertIn(NO_RAM, self.read_tab()["note"])

    def test_a_failed_start_ends_the_waiting_job(self):
        self.begin_queue([self.with_pack_text(1)])
        job = self.job
        self.post(events.ChildStartFailed(self.child, Failure("start", "it cannot start", "OSError")))
        self.assertIn(job, [action.job for action in self.list_actions(actions.DiscardJob)])

    def test_a_process_that_cannot_start_ends_no_guest_and_stops_no_plain_job(self):
        self.guess = Entry(math.inf, "", self.with_pack_text(1), {}, ["save"])
        self.tick()
        while self.state.pool.may_start():
            self.report(events.ChildStartFailed(self.child, Failure("start", "it cannot start", "OSError")))
        self.guess = None
        self.begin_queue(self.prompts(2))
        self.assertEqual((self.list_actions(actions.CloseGuest), len(self.list_sent())), ([], 1))

    def test_a_waiting_job_gets_a_new_plan_if_the_process_lacks_a_pack(self):
        self.begin_queue([self.with_pack_text(1)])
        job = self.job
        self.report(events.ChildReady(self.child, Imports(skipped=("pack",))))
        self.assertEqual([sent is job for sent in self.list_sent()], [False])

    def test_an_open_workflow_with_a_data_node_starts_the_process_before_its_first_run(self):
        self.expect(1)
        self.assertEqual(self.count_starts(), 0)
        self.guess = self.guess._replace(prompt=self.with_pack_text(1))
        self.tick()
        self.assertEqual(self.count_starts(), 1)
