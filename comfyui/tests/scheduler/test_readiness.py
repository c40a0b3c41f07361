# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The readiness job, which proves that a child and another GPU work."""

from scripted import KERNEL_ERROR, SECOND_GPU, Script, make_gpu

from comfyui.scheduler import actions, events
from comfyui.scheduler.gpus import Household
from comfyui.scheduler.options import Permissions
from comfyui.scheduler.retries.failures import Failure
from comfyui.scheduler.workers.job import Purpose
from comfyui.setup import readiness_screen


class Readiness(Script):
    GPU = SECOND_GPU
    PASSES_READINESS = False

    def setUp(self):
        super().setUp()
        self.tick()

    def pass_test(self):
        self.make_ready()
        self.end_job()

    def count_tests(self):
        return len(self.list_sent(Purpose.CHECK))

    def test_ready_only_after_the_job_has_passed(self):
        self.assertIn("waiting: Waiting for distorch's child process", self.read_readiness())
        self.make_ready()
        self.assertEqual(self.read_readiness(), "waiting: Running a short test on attic.")
        self.end_job()
        self.assertRegex(self.read_readiness(), "^ready")
        self.wait(600)
        self.assertEqual(self.count_tests(), 1)

    def test_new_driver_is_tested(self):
        self.pass_test()
        self.household = Household((make_gpu(driver="610.0", is_local=True, uuid="second"),))
        self.tick()
        self.assertEqual(self.count_tests(), 2)
        self.assertRegex(self.read_readiness(), "^waiting")

    def test_other_packs_are_tested(self):
        self.pass_test()
        self.configure(permissions=Permissions(allowed=frozenset(["pack"])))
        self.tick()
        self.assertEqual(self.count_tests(), 2)

    def test_prompt_goes_first_and_its_job_is_a_proof(self):
        self.make_ready()
        self.begin(self.prompt(0))
        self.assertEqual(self.list_cancelled(), self.list_sent(Purpose.CHECK))
        self.end_job()
        self.assertIn("Waiting for the end of the queue", self.read_readiness())
        self.end()
        self.tick()
        self.assertIn("Waiting for attic to finish its first job", self.read_readiness())
        self.end_job()
        self.assertEqual((self.read_readiness()[:5], self.count_tests()), ("ready", 1))

    def test_prompts_failed_job_is_no_proof(self):
        self.make_ready()
        self.begin(self.prompt(0))
        self.end_job()  # This is the cancelled readiness job.
        self.end()
        self.tick()
        self.assertEqual(len(self.list_sent()), 1)
        self.end_job(Failure("node", "node 6 (KSampler) failed", "ValueError"))
        self.assertEqual(self.read_readiness(), "waiting: Running a short test on attic.")

    def test_job_that_cannot_be_prepared_is_repeated(self):
        self.refusals = [{"error": "the coordinator does not answer"}]
        self.make_ready()
        self.assertEqual(self.count_tests(), 0)
        self.assertIn("is repeated soon", self.read_readiness())
        self.wait(10)
        self.assertEqual(self.count_tests(), 1)

    def test_failure_is_named_and_tried_again_on_request(self):
        self.make_ready()
        self.end_job(KERNEL_ERROR)
        self.wait(20)
        self.assertEqual((self.read_readiness(), self.count_tests()), (f"failed: {KERNEL_ERROR.text}.", 1))
        (failure,) = self.read_tab()["failures"]
        self.assertTrue(failure["is_stopped"])
        self.report(events.RetryRequested())
        self.make_ready()
        self.end_job()
        self.assertEqual((self.read_readiness()[:5], self.read_tab()["failures"]), ("ready", []))

    def test_try_again_needs_a_new_proof(self):
        self.pass_test()
        self.fail_queues(KERNEL_ERROR, 1)
        self.post(events.RetryRequested())
        self.assertEqual((self.read_readiness()[:7], self.read_tab()["note"]), ("waiting", ""))

    def test_child_that_hangs_is_named_instead_of_the_gpu(self):
        for _ in range(3):
            self.make_ready()
            self.now += 1
            self.report(events.JobActive(self.job.id))
            for seconds in (1799.5, 1, 1, 20):
                self.stay_awake(seconds)
        (failure,) = self.read_tab()["failures"]
        self.assertEqual((failure["what"][:23], failure["is_stopped"]), ("The child process hangs", True))

    def test_outage_is_named_while_the_job_is_repeated(self):
        self.household = Household((make_gpu("loft"),))
        self.tick()
        self.end_job(Failure("connection", "a PC became unavailable", "refused"))
        self.assertRegex(self.read_readiness(), "^waiting: .* a PC became unavailable: refused")

    def test_death_of_an_idle_child_keeps_the_proof(self):
        self.pass_test()
        self.report(events.ChildExited(self.child, -9))
        self.assertEqual(self.read_readiness(), "ready: attic has passed a test.")

    def test_switch_that_is_off_tests_nothing(self):
        self.configure(uses_other_gpus=False)
        self.make_ready()
        self.assertEqual((self.read_readiness()[:3], self.list_actions(actions.SendJob)), ("off", []))

    def test_screen_says_ready_only_after_the_proof(self):
        ready = {"state": "ready", "title": "Your PCs are ready", "text": "", "actions": [{"id": "remove-pc:attic"}]}

        def apply(screen):
            return readiness_screen.apply_readiness(screen, lambda: self.read_tab()["readiness"])

        self.assertEqual((apply(ready)["state"], apply(ready)["title"]), ("waiting", "Testing your PCs"))
        for other in ({**ready, "actions": [{"id": "pause"}]}, {**ready, "state": "paused"}):
            self.assertEqual(apply(other), other)
        self.pass_test()
        self.assertEqual(apply(ready), ready)

    def test_screen_reports_no_helper_only_after_the_gpus_are_listed(self):
        ready = {"state": "ready", "title": "Your GPUs are ready", "text": "", "actions": [], "single_pc": True}
        titles = []
        for household in (Household(), Household(nodes=("den",))):
            self.household = household
            self.tick()
            titles.append(readiness_screen.apply_readiness(ready, lambda: self.read_tab()["readiness"])["title"])
        self.assertEqual(titles, ["Testing your GPUs", "No other GPU can help right now"])
