# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A report's event log replays the core's decisions, and has nothing private."""

import contextlib
import dataclasses
import gc
import io
import json
import pathlib
import subprocess
import sys
import tempfile
import unittest
import weakref
from unittest import mock

import replay_report
import torch
from prompts import node, plan_of, unchanged
from scripted import make_gpu
from simulation import household, replay, world

from comfyui.checks import report_events
from comfyui.executor.driver import event_log
from comfyui.scheduler import actions, events, scheduler
from comfyui.scheduler.gpus import Household, Identity
from comfyui.scheduler.placement.origins import StoredOrigins
from comfyui.scheduler.queued import Held, Queued
from comfyui.scheduler.records import File
from comfyui.scheduler.retries.failures import Failure
from comfyui.scheduler.timing.estimates import TOGETHER
from comfyui.scheduler.workers.job import Reference
from comfyui.workers.processes.repeats import OwnResult, OwnResults

UUID = "GPU-8f3a6c1e-4b2d-4e6f-9a1c-123456789012"


def save(log):
    return json.loads(json.dumps(report_events.describe(log.list_segments()), allow_nan=False))


def summarise(action):
    """Returns an action without its texts and ids, which the log hides."""
    job = getattr(action, "job", None)
    route = getattr(action, "route", None)
    numbers = [value for value in vars(action).values() if isinstance(value, (int, float, actions.Choice))]
    gpu = getattr(action, "gpu", None)
    places = job and (job.id, job.gpu, job.purpose), route and (route.place, route.engine), getattr(gpu, "name", gpu)
    return type(action), numbers, places


def summarise_all(chosen):
    """Leaves out the log lines, as has_diverged does."""
    return [summarise(action) for action in chosen if not isinstance(action, actions.Log)]


class LoggedScheduler:
    def __init__(self, segment_events):
        inner = scheduler.Scheduler()
        self.state = inner.state
        self.log = event_log.EventLog(inner, segment_events)
        self.steps = []

    def step(self, now, event):
        chosen = self.log.step(now, event)
        self.steps.append((now, type(event), summarise_all(chosen)))
        return chosen


class Evenings(unittest.TestCase):
    def play(self, seed, variant):
        drawn = household.draw_faulty(seed, variant)
        drawn.queues = drawn.queues[:4]
        drawn.pauses = drawn.pauses[:4]
        with mock.patch.object(world, "Scheduler", lambda: LoggedScheduler(150)):
            played = world.World(drawn)
        played.run()
        return played.scheduler

    def test_each_segment_gives_the_same_actions(self):
        self.enterContext(mock.patch.object(event_log, "RECENT_SEGMENTS", None))
        for seed, variant in ((1, "default"), (2, "default"), (3, "agent")):
            with self.subTest(seed):
                logged = self.play(seed, variant)
                segments = save(logged.log)
                self.assertGreater(len(segments), 2)
                steps = [step for segment in segments for step in replay.replay(segment)]
                for step, expected in zip(steps, logged.steps, strict=True):
                    self.assertEqual((step.now, type(step.event), summarise_all(step.actions)), expected)
                    self.assertFalse(step.has_diverged)


class Log(unittest.TestCase):
    def setUp(self):
        self.core = scheduler.Scheduler()
        self.log = event_log.EventLog(self.core, 5)

    def begin(self, extra_data=None, **changes):
        prompt = unchanged(**changes)
        self.log.step(1.0, events.PromptBegan(Queued("1", 0, prompt, plan_of(prompt), extra_data or {})))

    def tick(self, count):
        for _ in range(count):
            self.log.step(2.0, events.Tick())

    def run_command(self, *arguments):
        path = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()), "report.json")
        path.write_text(json.dumps({"event_log": save(self.log)}), encoding="utf-8")
        return [replay_report.__file__, str(path), *arguments]

    def test_it_has_no_text_path_or_secret(self):
        text = node("CLIPTextEncode", clip=["clip", 0], text="a zebra on the moon")
        model = node("UNETLoader", unet_name="large okapi.safetensors", weight_dtype="default")
        gpu = dataclasses.replace(
            make_gpu("attic"), identity=Identity("attic", f"RTX 4090 {UUID}", "", ""), key=f"attic/{UUID}"
        )
        extra_data = {"api_key_comfy_org": "walrus", "extra_pnginfo": {"workflow": {"nodes": ["giraffe"]}}}
        self.log.step(0.0, events.OriginsRead(StoredOrigins("0123456789abcdef", {})))
        self.log.step(0.0, events.ClusterRead(Household((gpu,))))
        self.begin(extra_data, text={**text, "_meta": {"title": "lemur"}}, model=model)
        held = Held([["ocelot"]], None, {"text": ["tapir"]}, {"/home/marmot/input.png": (1,)})
        self.log.step(1.0, events.OutputsHeld({"digest": held}))
        self.log.step(1.0, events.PromptEnded(files=(File("ibex_00001_.png", "yak"),)))
        failure = Failure("job", "cannot encode a zebra", f"KeyError: {'5f' * 32}")
        self.log.step(1.0, events.JobEnded(1, failure))
        self.log.step(1.0, events.ChildExited(1, 1, ("zebra", r"C:\Users\marmot", "/home/marmot", "10.20.30.40:80")))
        self.log.step(1.0, events.ChildExited(2, 1, (f"token={'6e' * 32}", f"key {'7d' * 8}")))
        plan = plan_of(unchanged(text=text, model=model))
        self.tick(1)  # The state has them too.
        segments = save(self.log)
        text = json.dumps(segments)
        animals = "zebra moon okapi walrus giraffe lemur ocelot tapir marmot ibex yak".split()
        for private in (*animals, "0123456789abcdef", "5f5f", "8f3a6c1e", "123456789012", "10.20.30", "Users"):
            self.assertNotIn(private, text)
        for digest in ("6e6e", "7d7d", *plan.digests.values(), *plan.files):
            self.assertNotIn(digest[:16], text)
        for public in ("attic", "RTX 4090", "CLIPTextEncode"):
            self.assertIn(public, text)
        # The times of all GPUs together stay valid, although the UUIDs are hidden.
        state = replay._Reader(segments[1]).read(segments[1]["state"])
        with mock.patch.object(state.forecast.times, "forget") as forget:
            scheduler.HANDLERS[events.ClusterRead](state, events.ClusterRead(state.household))
        self.assertIn(TOGETHER, repr(vars(state.forecast.times)))
        forget.assert_not_called()

    def test_it_keeps_no_tensor_alive(self):
        self.begin()
        tensor = torch.ones(1)
        reference = weakref.ref(tensor)
        self.log.step(1.0, events.OutputsHeld({"digest": Held([[tensor]], None, {"image": [tensor]})}))
        results = OwnResults({"decode": OwnResult([[tensor]], None)}, {}, {})
        self.log.step(1.0, events.ReferenceMade(Reference(self.core.state.running.item, results, frozenset(), False)))
        self.log.step(1.0, events.Tick(unchecked=events.Unchecked(self.core.state.proofs.reference, frozenset(), 0)))
        self.tick(5)
        self.core.state.held = {}
        self.core.state.proofs.reference = None
        del tensor, results
        gc.collect()
        self.assertIsNone(reference())

    def test_it_is_bounded_and_keeps_the_first_error_for_the_command(self):
        self.enterContext(mock.patch.dict(scheduler.HANDLERS, {events.Noted: mock.Mock(side_effect=KeyError("a bug"))}))
        self.begin()
        self.tick(6)
        with self.assertRaises(KeyError):
            self.log.step(3.0, events.Noted("a note"))
        self.core.recover(events.Noted("a note"))
        self.tick(100)
        _, *segments = save(self.log)  # The first one has the prompt's start.
        self.assertEqual([len(segment["steps"]) for segment in segments], [5, 5, 3])
        with contextlib.redirect_stdout(io.StringIO()):
            with self.assertRaisesRegex(KeyError, "a bug"):
                replay_report.print_steps(replay.replay(segments[0]), keeps_going=False)
            self.assertTrue(replay_report.print_steps(replay.replay(segments[0]), keeps_going=True))

        # Another process lacks that bug.
        result = subprocess.run([sys.executable, *self.run_command()], capture_output=True, text=True, check=False)
        self.assertRegex(result.stdout, r"(?s)-> TickAfter.*Noted.*DIVERGED: the user's scheduler had an error")
        self.assertEqual((result.returncode, result.stderr), (1, ""))

    def test_a_long_wait_for_a_gpu_keeps_the_start_of_its_prompt(self):
        self.begin()
        self.tick(9)
        self.begin()  # It replaces the earlier prompt's start.
        for number in range(200):
            self.log.step(3.0 + number / 50, events.GPUChosen(make_gpu("attic")))
        segments = [list(replay.replay(segment)) for segment in save(self.log)]
        starts = [sum(isinstance(step.event, events.PromptBegan) for step in steps) for steps in segments]
        self.assertEqual(starts, [1, 0, 0])
        self.assertIsInstance(segments[0][-1].event, events.GPUChosen)
        self.assertFalse(any(step.has_diverged for steps in segments for step in steps))

    def test_a_report_cannot_name_another_class(self):
        self.tick(1)
        (segment,) = save(self.log)
        for name in ("setup.routes.Routes", "scheduler.state.Mapping"):
            shapes = [shape.replace("scheduler.state.State", name) for shape in segment["shapes"]]
            with self.assertRaisesRegex(ValueError, "the core has no class"):
                next(replay.replay({**segment, "shapes": shapes}))
