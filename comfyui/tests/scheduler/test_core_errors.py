# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""An exception in the core or in the driver fails no prompt, and leaves none waiting."""

import asyncio
import collections
import dataclasses
import threading
import unittest
from unittest import mock

import execution
from simulation import household, invariants
from simulation.world import World

from comfyui.executor import turn
from comfyui.executor.driver.dispatcher import Dispatcher
from comfyui.executor.followed_prompt import FollowedPrompt
from comfyui.executor.running import RunningPrompt
from comfyui.prompts.plan import Plan
from comfyui.scheduler import actions, events, scheduler
from comfyui.scheduler.placement.routes import Route
from comfyui.scheduler.queued import Queued
from comfyui.scheduler.retries import stalls
from comfyui.scheduler.workers.pool import Awaited

HANDLERS = {**scheduler.HANDLERS, **scheduler.TURN_HANDLERS}


def make_event(kind):
    """Returns an event with only the fields that the recovery reads."""
    event = object.__new__(kind)
    vars(event).update(item=Queued("1", 0, {}, Plan(), {}), route=Route())
    return event


def break_events(world, is_broken):
    """Has a world's core lose some events, as after an exception. The other invariants assume that it has got them."""
    step = world.scheduler.step
    world.scheduler.step = lambda now, event: world.scheduler.recover(event) if is_broken(event) else step(now, event)
    world.invariants = mock.Mock(check=lambda now, event, chosen: invariants.check_replies(event, chosen))


class Exceptions(unittest.TestCase):
    def test_the_dispatcher_catches_one_in_each_kind_of_event_and_logs_it_once(self):
        dispatcher = Dispatcher(execution.PromptQueue(), mock.Mock(), clock=lambda: 0.0)
        with mock.patch.object(scheduler.Scheduler, "step", side_effect=KeyError("a bug")):
            for kind in HANDLERS:
                with self.subTest(kind.__name__), self.assertLogs("distorch", "ERROR") as logged:
                    for _ in range(2):
                        event = make_event(kind)
                        replies = dispatcher.post(event)
                        invariants.check_replies(event, replies)
                        self.assertNotIn(actions.Choice.WAIT, [getattr(reply, "choice", None) for reply in replies])
                    self.assertEqual(len(logged.records), 1)
                    self.assertIn(kind.__name__, logged.output[0])

    def test_an_evening_continues_after_one_in_each_kind_of_event(self):
        world = World(household.draw_evening(2))
        counts = collections.Counter()

        def is_second_of_its_kind(event):
            counts[type(event)] += 1
            return counts[type(event)] == 2

        break_events(world, is_second_of_its_kind)
        world.run()
        self.assertNotIn(None, world.places.values())
        world.run_queue(prompts := household.make_queue("last", [household.Model("model")] * 12))
        self.assertTrue(any(world.places[prompt.id] for prompt in prompts), "the other GPUs work again")

    def test_no_prompt_waits_for_a_chosen_gpu_while_one_kind_of_event_always_fails(self):
        kinds = (events.Tick, events.JobPrepared, events.JobStepped, events.JobEnded, events.TurnReached)
        kinds += (events.PlacementAsked, events.TurnPlaced, events.PromptBegan, events.PromptEnded, events.RouteAsked)
        for kind in kinds:
            with self.subTest(kind.__name__):
                world = World(household.Household([household.GPU(household.OWN_GPU), household.GPU("a")]))
                world.settings = dataclasses.replace(world.settings, route="a")
                break_events(world, lambda event, kind=kind: isinstance(event, kind))
                seconds = world.run_queue(household.make_queue("p", [household.Model("model")] * 2))
                self.assertLess(
                    seconds, 60 + (stalls.LIMITS[Awaited.CANCELLATION] if kind is events.JobEnded else 0)
                )
                self.assertIn("internal error", " ".join(getattr(action, "text", "") for action in world.actions))


class Driver(unittest.TestCase):
    def setUp(self):
        self.dispatcher = Dispatcher(execution.PromptQueue(), mock.Mock(), clock=lambda: 0.0)
        self.item = Queued("1", 0, {"sampler": {"class_type": "KSampler", "inputs": {}}}, Plan(), {})
        self.dispatcher.post(events.PromptBegan(self.item, route=Route("attic")))
        self.enterContext(self.assertLogs("distorch", "ERROR"))

    def read_routed_gpu(self):
        return self.dispatcher.query(lambda state: state.running.route.gpu)

    def test_an_action_that_cannot_be_submitted_does_not_reach_the_sender(self):
        with mock.patch.object(self.dispatcher.effects, "submit", side_effect=KeyError("a bug")):
            self.assertIs(self.dispatcher.ask(events.TurnReached(), actions.Decision).choice, actions.Choice.COMPUTE)

    def test_a_prompt_does_not_wait_for_a_failed_action(self):
        effects = self.dispatcher.effects
        has_continued = threading.Event()
        effects.guests = mock.Mock(
            **{"close.side_effect": KeyError("a bug"), "unload": lambda gpu: has_continued.set()}
        )
        effects.submit(actions.CloseGuest("attic"))
        effects.submit(actions.UnloadGuest("attic"))
        effects.start()
        self.assertTrue(has_continued.wait(120))
        self.assertEqual(self.read_routed_gpu(), "")

    def test_a_prompt_does_not_wait_for_a_planning_thread_that_keeps_failing(self):
        poller = self.dispatcher.poller
        poller.plan = mock.Mock(side_effect=[KeyError("a bug"), KeyError("a bug"), SystemExit])
        poller.wake()
        with mock.patch("comfyui.executor.driver.polling.time"), self.assertRaises(SystemExit):
            poller._plan_forever()
        self.assertEqual(self.read_routed_gpu(), "")

    def test_a_sampler_keeps_its_result_if_its_reports_fail(self):
        self.item.plan = Plan(loaders={"sampler": frozenset()}, movable={"model": None})
        running = RunningPrompt(self.item, mock.MagicMock())
        own = turn.Turn(self.dispatcher, None, None, None, running, {})
        result = [["latent"]], {}, False, False

        async def sample(instance, inputs):
            own.update_handler("sampler", 1, 1)
            return result

        with mock.patch.object(self.dispatcher, "post", side_effect=KeyError("a bug")):
            self.assertEqual(asyncio.run(own.run_node("sampler", sample, None, {})), result)

    def test_comfyui_reports_a_success_although_the_turn_cannot_finish(self):
        followed = FollowedPrompt(mock.Mock(prompt={}), mock.Mock())
        followed.turn = mock.Mock(**{"finish.side_effect": KeyError("a bug")})
        send = mock.Mock()
        followed.pass_message("execution_success", {}, send)
        send.assert_called_once_with({})
