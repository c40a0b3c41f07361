# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""When the GPUs share a workflow's single images, and when a workflow returns to ComfyUI because they are slower."""

import asyncio
import os
import tempfile
from unittest import mock

from prompts import node, plan_of, sampler
from scripted import AS_BEFORE, STEPS, SWITCH_ON, WITH_AGENTS, Script

from comfyui.gain.queues import Queues
from comfyui.lookahead.core import events
from comfyui.lookahead.executor.replay import Replay
from comfyui.lookahead.executor.running import RunningPrompt
from comfyui.lookahead.executor.substituter import Substituter
from comfyui.lookahead.executor.turn import Turn
from comfyui.prompts.plan import Mode


class Images(Script):
    SETTINGS = SWITCH_ON

    def run_image(self, step_seconds=1.0, **changes):
        """Runs one prompt, and returns its mode."""
        self.begin(self.prompt(self.now, **changes))
        mode = self.state.running.item.plan.mode
        self.step(seconds=step_seconds)
        self.end()
        return mode


class Sharing(Images):
    SETTINGS = AS_BEFORE

    def setUp(self):
        super().setUp()
        self.configure(shares_images=True)

    def test_single_images_are_shared_only_for_a_clear_gain(self):
        self.warm_up()
        self.assertIs(self.run_image(), Mode.OTHER_PCS)

    def test_shared_workflow_returns_if_it_is_no_faster(self):
        self.warm_up(seconds=0.5)
        modes = [self.run_image(seconds) for seconds in (0.5, 1.5, 0.5, 1.5, 1.5, 1.5, 1.0, 1.0)]
        self.assertEqual(modes, [Mode.SHARED] * 6 + [Mode.OTHER_PCS] * 2)
        self.assertRegex(self.read_tab()["returned"][0], "single images .* no faster 3 times")
        self.post(events.RetryRequested())
        self.assertEqual((self.run_image(), self.read_tab()["returned"]), (Mode.SHARED, []))

    def test_workflow_with_an_untried_node_is_not_shared(self):
        self.warm_up(seconds=0.5)
        stack = {"lora": node("OtherStack", model=["model", 0]), "sampler": sampler(model=["lora", 0])}
        self.assertEqual([self.run_image(), self.run_image(**stack)], [Mode.SHARED, Mode.OTHER_PCS])


class WholeTimes(Images):
    """A real Turn times the prompts, and the script is its dispatcher."""

    SETTINGS = WITH_AGENTS

    def setUp(self):
        super().setUp()
        folder = self.enterContext(tempfile.TemporaryDirectory())
        self.enterContext(mock.patch.dict(os.environ, DISTORCH_TEST_USER=folder))
        self.queues = Queues(lambda: self.now)

    def time_prompt(self, seconds, is_served=True, is_cold=False, is_success=True, extra_data=()):
        """Runs a prompt's sampler, and returns the notices about returned workflows."""
        item = self.take_prompt(self.prompt(self.now), extra_data=extra_data)
        times = self.queues.begin(item.id, item.prompt, item.outputs)
        times.is_substituted = is_served
        running = RunningPrompt(item, times, Replay(self, None) if is_served else None)
        turn = Turn(self, Substituter(), None, None, running, {})
        self.post(events.TurnPlaced(is_delegated=is_served))

        async def load(*_):
            return [], {}, False, False

        async def sample(*_):
            for step in STEPS:
                self.now += seconds / len(STEPS)
                turn.update_handler("sampler", step, len(STEPS))
            return [], {}, False, False

        if is_cold:
            asyncio.run(turn.run_node("model", load, None, {}))
        asyncio.run(turn.run_node("sampler", sample, None, {"model": []}))
        self.post(running.describe_end(is_success, set()))
        self.queues.end(times, is_success, set())
        return self.read_tab()["returned"]

    def test_repeatedly_slower_workflow_returns_until_the_user_retries(self):
        self.warm_up()
        self.time_prompt(4, is_served=False)
        self.assertEqual([self.time_prompt(seconds) for seconds in (8, 8, 4.5, 8, 8)], [[]] * 5)
        self.assertRegex(self.time_prompt(8)[0], r"large\.safetensors itself again.* 8\.0 s instead of 4\.0 s")
        self.start(self.prompts(2))
        self.assertEqual(self.list_started(), [])
        self.assertIn("made this workflow slower", self.read_tab()["note"])
        self.assertFalse(self.state.switch.has_returned(plan_of(self.prompt(1, sampler=sampler(steps=40)))))
        self.report(events.RetryRequested())
        self.assertEqual((self.list_started(), self.read_tab()["returned"]), (["1"], []))

    def test_shared_workflow_returns_by_its_whole_time(self):
        self.configure(shares_images=True)
        self.time_prompt(4, is_served=False)
        self.warm_up(seconds=0.5)
        self.assertEqual([len(self.time_prompt(8)) for _ in range(3)], [0, 0, 1])
        self.assertIs(self.run_image(), Mode.OTHER_PCS)

    def test_only_warm_prompts_that_the_switch_has_moved_count_as_slow(self):
        self.assertEqual([self.time_prompt(60) for _ in range(4)], [[]] * 4, "there is no baseline")
        self.time_prompt(4, is_served=False)
        run_on = {"distorch_run_on": "attic"}
        for options in ({"is_cold": True}, {"is_success": False}, {"is_served": False}, {"extra_data": run_on}):
            self.assertEqual([self.time_prompt(60, **options) for _ in range(4)], [[]] * 4, options)
