# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""What the tab says after an update of ComfyUI that keeps all signatures, and on a ComfyUI that is too old."""

import contextlib
import pathlib
import unittest

from rig import Rig, replace_text
from rig.comfyui import HANG_SECONDS
from rig.workflows import STEPS, make_prompt

ADAPTER = "custom_nodes/distorch/workers/running/adapter.py"
PASSED = "the test with ComfyUI 0.50.0 has passed"
PATIENT = {"RIG_SMOKE_TEST_SECONDS": str(HANG_SECONDS)}
IMPATIENT = {"RIG_SMOKE_TEST_SECONDS": "1"}  # For a step that must time out.


def await_readiness(rig, state):
    return rig.wait_for_status(f"it is {state}", lambda status: status["readiness"]["state"] == state and status)


class SmokeTest(unittest.TestCase):
    def test_it_runs_once_for_each_version_and_leaves_nothing(self):
        with contextlib.closing(Rig(has_two_gpus=True, variables=PATIENT)) as rig:
            status = await_readiness(rig, "ready")
            self.assertIn(PASSED, rig.comfyui.read_log())
            self.assertEqual((rig.comfyui.request("/history"), status["records"]), ({}, []))
            events = [event["event"] for event in rig.comfyui.read_events() if event["kind"] == "message"]
            self.assertLessEqual({"execution_success", "execution_interrupted"}, set(events))

            rig.restart_comfyui()
            await_readiness(rig, "ready")
            self.assertEqual([event for event in rig.comfyui.read_events() if event["kind"] == "message"], [])

            replace_text(rig.root / "execution.py", "import asyncio\n", "import asyncio  # of the main branch\n")
            rig.restart_comfyui()
            await_readiness(rig, "ready")
            self.assertIn(PASSED, rig.comfyui.read_log())

    def test_it_outlasts_the_users_clear_queue_and_cancel(self):
        user = pathlib.Path(__file__).with_name("impatient_user.py")
        with contextlib.closing(Rig([user], has_two_gpus=True, variables=PATIENT)) as rig:
            rig.comfyui.wait_until("it has ended", lambda: "test with ComfyUI" in rig.comfyui.read_log())
            self.assertIn(PASSED, rig.comfyui.read_log())
            self.assertEqual(rig.comfyui.request("/history"), {})
            queued = [event["extra_data"] for event in rig.comfyui.read_events() if event["kind"] == "queued"]
            self.assertEqual(["create_time" in each for each in queued], 4 * [True], "the page requires that time")

    def test_a_guest_serves_it_after_the_users_first_queue(self):
        with contextlib.closing(Rig(variables=PATIENT)) as rig:
            rig.comfyui.run(make_prompt())
            rig.comfyui.wait_until("it has passed", lambda: rig.plan() and PASSED in rig.comfyui.read_log())
            self.assertEqual(rig.read_status()["gpus"][0]["engine"], "comfyui")


class PlantedBreaks(unittest.TestCase):
    """Each is a change that a release of ComfyUI has made. ComfyUI must still compute its prompts."""

    def assert_reported(self, text, *edits, variables=PATIENT):
        with contextlib.closing(Rig(has_two_gpus=True, variables=variables, edits=edits)) as rig:
            rig.wait_for_status(f"it says {text}", lambda status: text in status["readiness"]["text"])
            self.assertEqual(rig.read_status()["readiness"]["state"], "failed")
            self.assertEqual(rig.comfyui.request("/history"), {})
            self.assertEqual(rig.comfyui.run(make_prompt()).local_steps, STEPS)

    def test_a_method_has_other_parameters(self):
        edit = ("execution.py", "add_message(self, run, ", "add_message(self, sender, run, ")
        calls = ("execution.py", "self.add_message(run, ", "self.add_message(self, run, ")
        with contextlib.closing(Rig(has_two_gpus=True, edits=[edit, calls])) as rig:
            self.assertEqual(rig.comfyui.run(make_prompt()).local_steps, STEPS)
            self.assertIn("add_message", " ".join(rig.comfyui.request("/distorch/sidebar")["turned_off"]))

    def test_an_idle_comfyui_runs_no_task(self):
        edit = (ADAPTER, "        queue.get = get_and_run_tasks", "        thread._is_waiting = False")
        self.assert_reported("failed to run a task while ComfyUI is idle", edit, variables=IMPATIENT)

    def test_comfyui_begins_its_prompts_with_another_method(self):
        renamed = ("execution.py", "    async def _run_out", "    start = execute_async\n\n    async def _run_out")
        self.assert_reported("does not see the prompts", renamed, ("main.py", ".execute_async(", ".start("))

    def test_comfyui_runs_its_nodes_with_another_function(self):
        renamed = ("execution.py", "def get_output_from_", "run_node = get_output_data\n\n\ndef get_output_from_")
        in_parent = 'await (run_node if script.name_process() == "parent" else get_output_data)'
        called = ("execution.py", "await get_output_data", in_parent)
        self.assert_reported("does not see the nodes", renamed, called)

    def test_a_child_cannot_read_its_results(self):
        self.assert_reported("AttributeError", (ADAPTER, "list(run.status_messages)", "call.executor.status_messages"))

    def test_a_child_cannot_read_its_cache(self):
        edit = (ADAPTER, "    current_prompt_id.set(call.id)\n    with torch", "    with torch")
        self.assert_reported("KeyError", edit)

    def test_cancel_does_not_reach_a_waiting_prompt(self):
        edit = (ADAPTER, "            self._cancel(executor, prompt_id)\n", "")
        self.assert_reported("failed to cancel a prompt", edit, variables={"RIG_SMOKE_TEST_SECONDS": "5"})


class OldComfyUI(unittest.TestCase):
    def test_prompts_run_as_usual_and_the_tabs_of_both_pcs_ask_for_an_update(self):
        with contextlib.closing(Rig(edits=[("comfyui_version.py", "0.50.0", "0.47.5")])) as rig:
            self.assertEqual(rig.comfyui.run(make_prompt()).local_steps, STEPS)
            tab = str(rig.comfyui.request("/distorch/sidebar"))
            self.assertIn("needs ComfyUI 0.48 or newer, and this is ComfyUI 0.47.5; update ComfyUI", tab)
            self.assertEqual(rig.comfyui.list_child_folders(), [])

            offer = rig.settings_file.parents[1] / "distorch-guest.json"  # Both PCs of a rig use this file.
            refusal = offer.read_bytes()
            replace_text(rig.root / "comfyui_version.py", "0.47.5", "0.50.0")
            rig.restart_comfyui()
            rig.lose_other_pc()
            offer.write_bytes(refusal)
            rig.restart_other_pc()
            rig.run_queue([make_prompt(), make_prompt()])
            rig.wait_for_status("the guest has failed", lambda status: status["gpus"][0]["can_retry"])
            self.assertRegex(rig.read_status()["gpus"][0]["engine_text"], r"is ComfyUI 0\.47\.5; update ComfyUI\.$")
