# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Which queued prompts get a job with Use my other GPUs, and how a GPU is warmed up and measured again."""

import dataclasses

from prompts import node
from scripted import SECOND_GPU, SWITCH_ON, Script, make_household, node_error

from comfyui.prompts.plan import Plan
from comfyui.scheduler import actions, events
from comfyui.scheduler.gpus import Household
from comfyui.scheduler.options import Imports
from comfyui.scheduler.view.activities import Copy
from comfyui.scheduler.workers.job import Purpose


class WarmUps(Script):
    SETTINGS = SWITCH_ON

    def test_idle_gpu_repeats_the_last_prompt(self):
        self.run_alone()
        self.assertIn("attic is copying", self.read_tab()["note"])
        self.step(here=False, there=True)
        self.end_job()
        self.assertEqual((self.read_tab()["warm_pcs"], self.state.jobs), (["attic"], {}))

    def test_a_prompt_whose_plan_has_become_empty_begins_to_sample(self):
        self.start(self.prompts(1))
        replanned = dataclasses.replace(self.state.latest, plan=Plan())
        self.post(events.QueueRead(self.state.revision, [], 0, taken=1, latest=replanned))
        self.assertIs(self.state.latest, replanned)
        self.assertFalse(self.ask(events.SamplingBegan(), actions.ComputeInputs).items)

    def test_cold_gpu_gets_the_last_prompt_and_keeps_loading_without_it(self):
        self.start(self.prompts(3))
        self.assertEqual(self.job.item.id, "3")
        self.assertEqual([self.begin_next() for _ in range(3)], [None] * 3)
        self.end()
        self.tick()
        self.assertEqual((len(self.list_sent()), self.list_cancelled()), (1, []))

    def test_late_job_ends_with_its_first_step(self):
        self.warm_up()
        self.start(self.prompts(7))
        self.step()
        job = self.job
        self.assertIsNone(self.begin_next())
        self.assertEqual(self.list_cancelled(), [])
        self.step([1], there=True)
        self.assertEqual(self.list_cancelled(), [job])

    def test_loading_in_a_warm_up_delays_no_later_job(self):
        self.run_alone()
        self.step(here=False, there=True)
        self.now += 60  # attic copies the VAE.
        self.end_job()
        self.start(self.prompts(2))
        self.assertEqual(self.list_started(), ["1"])

    def test_returning_gpu_is_warmed_up_again(self):
        self.run_alone()
        self.household = make_household()
        self.tick()
        self.end_job()
        self.household = make_household("attic")
        self.wait(60)
        self.assertEqual([job.is_loading for job in self.state.jobs.values()], [True])

    def test_the_tab_shows_the_progress_of_a_copy(self):
        self.run_alone()
        self.assertEqual(self.read_tab(copies=(Copy("attic", 43, 100),))["note"], "attic is copying the models: 43 %.")


class Jobs(Script):
    SETTINGS = SWITCH_ON

    def test_job_on_a_lost_gpu_ends(self):
        self.warm_up()
        self.start(self.prompts(2))
        self.step((1, 2, 3), there=True)
        job = self.begin_next()
        self.household = make_household()
        self.tick()
        self.assertTrue(job.is_done)

    def test_no_job_starts_with_an_outdated_plan(self):
        """A child can report the packs that it lacks between the driver's reading of the queue and its tick."""
        self.household = Household((SECOND_GPU,))
        self.enqueue(self.prompts(2))
        self.begin(self.prompt(0))
        self.tick()
        self.post(events.ChildReady(self.child, Imports(skipped=("pack",))))
        self.post(events.Tick())
        self.assertEqual(self.list_sent(), [])
        self.tick()
        self.assertEqual(len(self.list_sent()), 1)

    def test_number_that_changes_with_each_prompt_prevents_no_job(self):
        def changes(line):
            text = node("CLIPTextEncode", clip=["clip", 0], text=["words", 0])
            return {"words": node("OtherWildcards", line=line), "text": text}

        self.warm_up(**changes(0))
        self.start([self.prompt(seed, **changes(seed)) for seed in range(1, 9)])
        self.assertEqual(self.list_started(), ["1"])


class Trials(Script):
    SETTINGS = SWITCH_ON

    def test_gpu_that_was_slow_once_is_measured_again(self):
        self.warm_up(seconds=20)
        self.start(self.prompts(7))
        self.assertEqual(self.list_started(), ["7"])
        self.step(there=True)
        self.end_job()
        self.assertEqual(self.list_started(), ["2", "7"])

    def test_one_slow_decoding_does_not_exclude_a_gpu(self):
        self.warm_up()
        self.start(self.prompts(7))
        for seconds in (600, 0):
            self.step(here=False, there=True)
            self.now += seconds
            self.end_job()
        self.assertEqual(self.list_started(), ["1", "3", "7"])

    def test_gpu_that_was_slow_twice_gets_no_further_trial_at_once(self):
        self.warm_up(seconds=20)
        self.start(self.prompts(7))
        self.step((1, 2, 3), 20, here=False, there=True)
        self.assertEqual([self.begin_next() for _ in range(7)], [None] * 7)
        self.end_job(node_error("interrupted"))
        self.start(self.prompts(7, first_seed=11))
        self.assertEqual(self.list_started(), [])

    def test_trial_takes_no_prompt_from_another_gpu(self):
        self.warm_up(seconds=20)
        self.household = make_household("attic", "cellar")
        self.tick()
        self.make_ready()
        self.step(here=False, there=True)
        self.end_job()
        self.start(self.prompts(7))
        (trial,) = self.list_sent(Purpose.TRIAL)
        self.assertEqual((trial.gpu, trial.item.id), ("attic", "6"))

    def test_comfyui_reads_the_sound_of_a_trial(self):
        def make(seed):
            text = node("CLIPTextEncode", clip=["clip", 0], sound=["video", 1])
            return self.prompt(seed, video=node("OtherVideo", file=str(seed)), text=text)

        self.warm_up(seconds=20)
        self.start([make(seed) for seed in range(1, 8)])
        self.assertEqual([item.id for item in self.ask(events.SamplingBegan(), actions.ComputeInputs).items], ["7"])
