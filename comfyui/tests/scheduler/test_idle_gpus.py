# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Prompts of a queue whose steps are shared with GPUs that would idle, in simulated households."""

import unittest

from simulation import baselines, public_trace, scenes
from simulation.household import Prompt, make_queue

SDXL = public_trace.SDXL


class IdleGPUs(unittest.TestCase):
    def start(self, model=SDXL, process="child"):
        self.world = scenes.make_world(process, 1.0)
        self.world.run_queue(make_queue("first", [model] * 4))
        self.world.wait(60)

    def compare(self, queue):
        """Returns a queue's time, divided by that of a dispatcher whose GPUs have the model."""
        household = self.world.household
        household.queues = [queue[:2], queue]
        ratio = self.world.run_queue(queue) / baselines.run_dispatcher(household)[1]
        self.world.wait(60)
        return ratio

    def list_shared(self, queue):
        return [position for position, prompt in enumerate(queue) if self.world.executor.teams[prompt.id]]

    def test_the_last_prompt_of_an_odd_queue_is_shared(self):
        for model, process, limit in (
            (SDXL, "child", 0.8),
            (SDXL, "guest", 0.8),
            (public_trace.KLEIN, "child", 0.85),
        ):
            self.start(model, process)
            queue = make_queue("odd", [model] * 3)
            self.assertLess(self.compare(queue), limit, (model.name, process))
            self.assertEqual(self.list_shared(queue), [2])

    def test_the_last_prompt_is_shared_if_comfyui_has_computed_no_prompt_alone(self):
        """ComfyUI has then timed no step. With few steps, its time for decoding decides which prompt gets the job."""
        for model in (SDXL._replace(steps=4), public_trace.KLEIN):
            with self.subTest(model.name):
                self.world = scenes.make_world("child", 1.0)
                self.world.wait(60)
                single = make_queue("single", [model])
                self.world.run_queue(single)
                self.world.wait(20)
                queue = make_queue("odd", [model] * 3)
                self.world.run_queue(queue)
                self.assertEqual(self.list_shared(single + queue), [0, 3])

    def test_the_last_prompt_of_an_even_queue_keeps_its_job(self):
        self.start()
        queue = make_queue("even", [SDXL] * 4)
        self.assertLess(self.compare(queue), 1.01)
        self.assertEqual(self.list_shared(queue), [])

    def test_a_client_that_posts_each_prompt_during_the_previous_one_gets_whole_jobs(self):
        self.start()
        world = self.world
        queue = make_queue("late", [SDXL] * 10)
        world.run_queue(queue[:1], stop_seconds=0.1)
        for prompt in queue[1:]:
            while world.queue:
                world.wait(0.1)
            world.queue.append(prompt)
            if not world.executor.is_executing:
                world.spawn(world.executor.run())
            world.tick_soon()
        world.wait(120)
        self.assertGreaterEqual([world.places[prompt.id] for prompt in queue].count(scenes.OTHER_GPU), 3)

    def test_prompts_whose_seed_a_node_draws_are_shared_once_a_repetition_has_sampled(self):
        self.start()
        queue = [Prompt(f"drawn {number}", SDXL, has_drawn_seed=True) for number in range(6)]
        self.world.run_queue(queue)
        self.assertEqual(self.list_shared(queue), [2, 3, 4, 5])
