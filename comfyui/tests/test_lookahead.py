# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The parts of sampling ahead that need no ComfyUI, in virtual time. tests/real/queue_ahead.py has the rest."""

import contextlib
import ctypes
import io
import os
import pathlib
import random
import signal
import subprocess
import sys
import tempfile
import time
import types
import unittest
import unittest.mock

from prompts import node, plan, sampler

from comfyui import lookahead
from comfyui.forwards.replicas import Replica
from comfyui.lookahead.core import failures, pool, schedule
from comfyui.lookahead.core.forecast import HERE, Forecast, Pace
from comfyui.lookahead.driver import process
from comfyui.lookahead.driver import survey as machines
from comfyui.lookahead.protocol import channel


def make_job(found):
    return pool.Job(found, found.cut(lambda _: False), "attic", Pace(0.0))


def simulate(prompts, slowdowns, start_delay=0.02, after=0.0):
    """Returns when each prompt ends. ComfyUI needs 1 s for one, or after seconds with a result."""
    now, ends, ready, busy_until, running_until = 0.0, [], {}, dict.fromkeys(slowdowns, 0.0), 1.0
    while True:
        first = len(ends) + 1
        seconds_on = {pc: slowdown + start_delay for pc, slowdown in slowdowns.items()}
        queue = [schedule.Entry(1.0, after, seconds_on, max(0, ready[i] - now) if i in ready else None) for i in range(first, prompts)]
        free_in = {pc: max(0.0, until - now) for pc, until in busy_until.items()}
        for a in schedule.assign(running_until - now, queue, free_in).assignments:
            if not a.start_in:
                ready[first + a.index] = busy_until[a.machine] = now + seconds_on[a.machine]
        now = min([running_until, *(until for until in busy_until.values() if until > now)])
        while now == running_until:
            ends.append(now)
            if len(ends) == prompts:
                return ends
            running_until = max(now, ready[len(ends)]) + after if len(ends) in ready else now + 1


class Schedules(unittest.TestCase):
    def test_equal_pcs_share_a_queue(self):
        for others in (1, 2, 3):
            for delay in (0.02, 0.15):
                with self.subTest(others=others, delay=delay):
                    ends = simulate(4 * (others + 1), {f"pc{i}": 1.0 for i in range(others)}, delay)
                    self.assertLessEqual(ends[-1], 4 * (1 + delay) + 1e-9)

    def test_nearly_equal_pc_takes_the_last_prompt_if_that_is_sooner(self):
        def takes(seconds, turn):
            return bool(schedule.assign(turn, [schedule.Entry(1.0, 0.0, {"attic": seconds})], {"attic": 0.0}).assignments)

        self.assertEqual([takes(1.3, turn=0.5), takes(1.3, turn=0.3), takes(2.0, turn=1.5)], [True, False, False])

    def test_queue_ends_before_a_prompt_that_was_sampled_in_a_warm_up(self):
        queue = [schedule.Entry(1.0, 0.0, {"attic": 1.3}), schedule.Entry(1.0, 0.0, {}, ready_in=0.0)]
        self.assertEqual(schedule.assign(1.0, queue, {"attic": 0.0}).assignments, [schedule.Assignment(0, "attic", 0.0)])

    def test_half_speed_adds_half(self):
        self.assertLess(simulate(12, {"attic": 2.0})[-1], 12 / 1.5 / 0.95)

    def test_twelve_prompts_with_either_pc_at_half_speed(self):
        for slowdown in (2.0, 0.5):
            for delay in (0.0, 0.05, 0.1):
                with self.subTest(slowdown=slowdown, delay=delay):
                    end = simulate(12, {"attic": slowdown}, delay * min(1, slowdown), after=0.04 * min(1, slowdown))[-1]
                    self.assertGreater(12 / end, 0.85 * (1 + 1 / slowdown))

    def test_slow_pc_takes_a_prompt_further_down(self):
        entry = schedule.Entry(1.0, 0.0, {"attic": 3.0})
        self.assertEqual(schedule.assign(1.0, [entry] * 5, {"attic": 0.0}).assignments[0].index, 2)
        self.assertEqual(schedule.assign(1.0, [entry] * 2, {"attic": 0.0}).assignments, [])

    def test_no_prompt_ends_later_than_without(self):
        rng = random.Random(1)
        for _ in range(200):
            slowdowns = {f"pc{i}": rng.uniform(0.3, 8) for i in range(rng.randint(1, 3))}
            for index, end in enumerate(simulate(rng.randint(1, 20), slowdowns, rng.uniform(0, 0.5))):
                self.assertLessEqual(end, index + 1 + 1e-9, slowdowns)

    def test_long_queue_reaches_the_sum_of_the_speeds(self):
        for slowdown in (0.5, 1.0, 1.1, 1.5, 2.5, 6.0):
            self.assertGreater(100 / simulate(100, {"attic": slowdown})[-1], 0.9 * (1 + 1 / slowdown), slowdown)

    def test_no_job_on_a_pc_that_an_earlier_prompt_needs(self):
        queue = [schedule.Entry(1.0, 0.0, {}, home=("attic",)), schedule.Entry(1.0, 0.0, {"attic": 2.0})]
        self.assertEqual(schedule.assign(1.0, queue, {"attic": 0.0}).assignments, [])

    def test_late_result_is_given_up(self):
        self.assertEqual(schedule.assign(1.0, [schedule.Entry(1.0, 0.0, {}, ready_in=2.5)], {}).too_late, [0])

    def test_one_image_gains_with_guidance_a_batch_or_a_faster_pc(self):
        for forwards, slowdowns, speedup in ((1, [1.0], 1), (2, [1.0], 2), (2, [2.5], 1), (3, [2.0], 1.5), (1, [0.5], 2), (2, [], 1)):
            self.assertEqual(schedule.forecast_shared_speedup(forwards, slowdowns), speedup)

    def test_short_prompt_is_not_worth_it(self):
        entry = schedule.Entry(0.1, 0.0, {"attic": 0.1})
        self.assertEqual(schedule.assign(1.0, [entry], {"attic": 0.0}).assignments, [])


class Forecasts(unittest.TestCase):
    def test_parallel_steps_load_no_model_and_are_timed_in_pairs(self):
        job = make_job(plan(pairs=node("DistorchParallelSteps", model=["model", 0]), sampler=sampler(model=["pairs", 0])))
        self.assertEqual(job.plan.loaders, plan().loaders)
        for step, now in enumerate((10.0, 30.0, 30.0, 50.0, 50.0), 1):
            job.record(now, {"type": "progress", "node": "sampler", "value": step, "total": 8})
        self.assertEqual((job.pace.done, job.pace.step_seconds), (5, 10.0))

    def test_change_of_models_between_samplers_is_no_stall(self):
        found, pace = plan(second=sampler(latent_image=["sampler", 0]), decode=node("VAEDecode", samples=["second", 0])), Pace(0.0)
        for time_of_step, name, step in ((1, "sampler", 1), (2, "sampler", 2), (12, "second", 1), (13, "second", 2)):
            pace.record_step(time_of_step, name, step, 2)
        self.forecast.record_pace(found, HERE, pace)
        self.forecast.record_end(14, found, HERE, pace)
        pace = Pace(0.0)
        pace.record_step(1, "sampler", 1, 2)
        self.assertTrue(self.forecast.is_stalled(9, found, "attic", pace))
        pace.record_step(2, "sampler", 2, 2)
        self.assertFalse(self.forecast.is_stalled(15, found, "attic", pace))

    def test_second_sampler_has_its_measured_steps_before_it_reports(self):
        found, pace = plan(second=sampler(latent_image=["sampler", 0], steps=20), decode=node("VAEDecode", samples=["second", 0])), Pace(0.0)
        for end, name, step in ((1, "sampler", 1), (2, "sampler", 2), (3, "second", 1), (4, "second", 2)):
            pace.record_step(end, name, step, 2)
        self.forecast.record_pace(found, HERE, pace)
        self.forecast.record_end(4, found, HERE, pace)
        pace = Pace(0.0)
        pace.record_step(1, "sampler", 1, 2)
        self.assertEqual(self.forecast.remaining(1, found, HERE, pace), 3.0)

    def sample_two_sizes(self, machine, steps):
        """Runs these of four steps of 1 s and two of 5 s."""
        self.plan, pace = plan(second=sampler(latent_image=["sampler", 0]), decode=node("VAEDecode", samples=["second", 0])), Pace(0.0)
        for report in [*((i, "sampler", i, 4) for i in range(1, 5)), (9, "second", 1, 2), (14, "second", 2, 2)][steps]:
            pace.record_step(*report)
            self.forecast.record_pace(self.plan, machine, pace)
        return pace

    def test_larger_second_stage_is_forecast_and_is_no_stall(self):
        pace = self.sample_two_sizes(HERE, slice(6))
        self.forecast.record_end(14, self.plan, HERE, pace)
        self.assertEqual([self.forecast.seconds(self.plan, pc) for pc in (HERE, "new")], [14.0, 14.0])
        for steps, now in ((2, 2), (4, 4), (5, 9)):
            pace = self.sample_two_sizes("attic", slice(steps))
            self.assertEqual(self.forecast.remaining(now, self.plan, "attic", pace), 14 - now)
        self.assertEqual([self.forecast.is_stalled(at, self.plan, "attic", pace) for at in (14, 20)], [False, True])

    def test_pc_that_runs_only_the_second_stage_is_not_slow(self):
        self.sample_two_sizes(HERE, slice(6))
        self.sample_two_sizes("attic", slice(4, 6))
        self.assertEqual(self.forecast.find_slowdown(self.plan, "attic"), 1.0)

    def test_first_replay_does_not_count(self):
        self.forecast.record_after(self.plan, 30.0)
        self.assertEqual(self.forecast.seconds_after(self.plan), 0.0)
        self.forecast.record_after(self.plan, 2.0)
        self.assertEqual(self.forecast.seconds_after(self.plan), 2.0)

    def setUp(self):
        self.plan, self.forecast = plan(), Forecast()
        self.forecast.set_machines(0, {self.plan.models: {HERE: 0.5, "attic": 1.0}})

    def sample(self, machine, step, steps=4, head=0.0):
        pace = Pace(0.0)
        for i in range(1, steps + 1):
            pace.record_step(head + i * step, "sampler", i, 4)
            self.forecast.record_pace(self.plan, machine, pace)
        return pace

    def test_cluster_forecast_is_used_until_steps_are_measured(self):
        self.assertEqual([self.forecast.seconds(self.plan, pc) for pc in (HERE, "attic")], [2.0, 4.0])
        self.sample(HERE, 1.0)
        self.assertEqual(self.forecast.seconds(self.plan, "attic"), 8.0)
        self.sample("attic", 3.0)
        self.assertEqual(self.forecast.seconds(self.plan, "attic"), 12.0)
        self.forecast.set_machines(1000, {self.plan.models: {HERE: 0.5, "attic": 1.0}})
        self.assertEqual(self.forecast.seconds(self.plan, "attic"), 8.0, "an old measurement expires")

    def test_pc_is_not_slow_if_comfyui_has_become_as_slow(self):
        for machine, seconds in ((HERE, 0.1), ("attic", 3.0), (HERE, 3.0)):
            self.sample(machine, seconds)
        self.assertAlmostEqual(self.forecast.find_slowdown(self.plan, "attic"), 1.0)

    def test_each_pc_has_its_own_decoding_time(self):
        for pc, end in ((HERE, 5.0), ("attic", 8.0), ("shed", 4.5)):
            self.forecast.record_end(end, self.plan, pc, self.sample(pc, 1.0))
        self.assertEqual([self.forecast.seconds(self.plan, pc) for pc in ("attic", "shed", "new")], [8.0, 4.5, 5.0])

    def test_loading_is_not_counted(self):
        self.forecast.record_end(65.0, self.plan, HERE, self.sample(HERE, 1.0, head=60.0))
        self.assertEqual(self.forecast.seconds(self.plan, HERE), 5.0)

    def test_remaining_time_and_stall(self):
        pace = self.sample("attic", 1.0, steps=2)
        self.assertEqual(self.forecast.remaining(2.25, self.plan, "attic", pace), 1.75)
        self.assertEqual([self.forecast.is_stalled(at, self.plan, "attic", pace) for at in (4.0, 5.0)], [False, True])


class Machines(unittest.TestCase):
    def test_pc_needs_a_ready_replica_of_every_model(self):
        def replicas(*names, loading=""):
            return [Replica(tuple(name.split("+")), "class", 1.0, name != loading) for name in names]

        usable = {"den", "attic", "shed", "loft"}
        found = machines.combine([replicas("den", "attic", "shed", "loft"), replicas("den", "attic", "shed", loading="shed")], usable)
        self.assertEqual((list(found.seconds), found.replica_count, found.spare_count), (["attic"], 2, 3))
        self.assertTrue(found.has_idle)
        shared = machines.combine([replicas("den+attic")], {"den", "attic"})
        self.assertEqual((shared.has_idle, shared.spare_count), (False, 1))

    def survey_loaded(self, *workflows):
        """Each workflow has a model, its dtype and an encoder. Only t5 is evicted."""
        ready, target = [Replica(("den",), "class", 1.0, True)], types.SimpleNamespace
        demands = {
            (model, dtype): machines.Demand([target(part=model, wanted={"dtype": dtype})], [target(part=encoder, wanted={})], 1, 0, False)
            for model, dtype, encoder in workflows
        }
        cluster = types.SimpleNamespace(list_replicas=lambda target, refresh=False: [] if target.part == "t5" else ready)
        with unittest.mock.patch.multiple(machines, replicas=cluster, list_nodes=list, find_usable=lambda _: {"den", "attic"}):
            return [found.is_loaded for found in machines.Survey().read(0.0, demands).values()]

    def test_workflow_with_an_evicted_part_is_not_loaded(self):
        self.assertEqual(self.survey_loaded(("flux", "f32", "clip"), ("wan", "f32", "t5")), [True, False])

    def test_workflows_that_replace_each_other_are_not_loaded(self):
        found = self.survey_loaded(("flux", "f32", "clip"), ("flux", "bf16", "clip"), ("wan", "f32", "clip"))
        self.assertEqual(found, [False, False, True])

    def test_one_failed_request_loses_no_pc(self):
        listed, error = [{"name": name, "devices": [{"name": "cuda:0"}]} for name in ("den", "attic")], machines.ClusterError("timeout")
        survey, found = machines.Survey(), []
        with unittest.mock.patch.object(machines, "list_nodes", side_effect=[listed, error, listed, error, error]):
            for i in range(5):
                survey.read(i * machines.NODES_SECONDS, {})
                found.append(survey.household != machines.Household())
        self.assertEqual(found, [True] * 4 + [False])

    def test_other_numerics_class_is_named(self):
        listed = [Replica((name,), numerics, 1.0, True) for name, numerics in (("den", "a"), ("attic", "b"), ("shed", "a"))]
        self.assertEqual(machines.combine([listed], set()).other_classes, {"attic": "b"})

    def test_other_pcs_are_neither_this_one_nor_without_a_gpu(self):
        kinds = {"den": "cuda", "attic": "cuda", "nas": "cpu"}
        with unittest.mock.patch.dict(os.environ, DISTORCH_LOCAL_NODES="den"):
            found = machines.read_household([{"name": name, "devices": [{"name": kind, "kind": kind}]} for name, kind in kinds.items()])
        self.assertEqual((found.others, found.list_excludes("attic")), (("attic",), ("den", "nas")))

    def test_pc_without_gpu_is_not_usable_beside_a_gpu(self):
        cpu, *gpus = ({"name": name, "kind": name[:4]} for name in ("cpu", "cuda:0", "cuda:1"))
        listed = [{"name": "den", "devices": [*gpus, cpu]}, {"name": "nas", "devices": [cpu]}]
        self.assertEqual(machines.find_usable(listed), {"den", "den/cuda:1"})
        self.assertEqual(machines.find_usable([{**listed[0], "condition": "paused"}, *listed[1:]]), set())


READY = {"type": "ready", "ram_bytes": 1 << 29, "gaps": [], "skipped": [], "failed": {}, "tracebacks": {}}


class FakeChild:
    pid = 1
    output = ()
    awaits_cluster = False

    def __init__(self):
        self.sent, self.is_stopped = [], False

    def send(self, message, payload=b""):
        self.sent.append(message)

    def cancel(self, job_id):
        self.send({"type": "cancel", "id": job_id})

    def stop(self):
        self.is_stopped = True


class Pools(unittest.TestCase):
    def setUp(self):
        self.children, self.broken = [], {}
        self.pool = pool.Pool(lambda: self.children.append(FakeChild()) or self.children[-1], self.broken.__setitem__, failures.Failures())
        self.job = make_job(plan())

    def start_job(self):
        self.pool.resize(0, 1, 1)
        self.assertFalse(self.pool.start(self.job, {}, {}), "the child is still starting")
        self.pool.receive(0, self.children[0], READY)
        self.assertTrue(self.pool.start(self.job, {}, {}))

    def test_no_child_without_a_spare_pc(self):
        self.pool.resize(0, 1, 0)
        self.assertEqual(self.children, [])
        self.pool.resize(0, 3, 3)
        self.pool.resize(0, 1, 0)
        self.assertEqual([child.is_stopped for child in self.children], [True] * 3)

    def test_child_that_ignores_a_cancellation_is_replaced(self):
        self.start_job()
        self.pool.cancel(0, self.job)
        self.assertIsNone(self.pool.receive(1, self.children[0], {"type": "executing"}))
        with self.assertLogs("distorch", "WARNING"):
            self.pool.resize(pool.CANCEL_SECONDS + 1, 1, 1)
        self.assertEqual([child.is_stopped for child in self.children], [True, False])

    def test_pack_that_hangs_or_crashes_at_its_import_is_named(self):
        with self.assertLogs("distorch", "WARNING"):
            self.pool.resize(0, 1, 1)
            self.pool.receive(1, self.children[0], {"type": "importing", "pack": "slow"})
            self.pool.resize(2 + pool.IMPORT_SECONDS, 1, 1)
            self.pool.receive(200, self.children[1], {"type": "importing", "pack": "native"})
            self.pool.receive(200, self.children[1], {"type": "exit", "code": -11})
        self.assertEqual({pack: reason.split()[0] for pack, reason in self.broken.items()}, {"slow": "hangs", "native": "crashes"})

    def test_idle_child_ends(self):
        self.start_job()
        self.children[0].awaits_cluster = True
        self.pool.resize(2 * pool.IDLE_SECONDS, 0, 1)
        self.pool.receive(2 * pool.IDLE_SECONDS, self.children[0], {"type": "end"})
        for seconds, count in ((3 * pool.IDLE_SECONDS, 1), (3 * pool.IDLE_SECONDS + 1, 0)):
            self.pool.resize(seconds, 0, 1)
            self.assertEqual(len(self.pool), count)

    def test_unchanged_data_is_sent_once(self):
        self.start_job()
        for inputs in ({"video": b"1", "text": b"2"}, {"video": b"1", "other": b"3"}):
            self.pool.receive(0, self.children[0], {"type": "end"})
            self.pool.start(make_job(plan()), {}, inputs)
        self.assertEqual(sorted(m["digest"] for m in self.children[0].sent if m["type"] == "input"), ["other", "text", "video"])

    def test_crashing_child_is_restarted_with_backoff(self):
        self.start_job()
        with self.assertLogs("distorch", "WARNING"):
            for second in range(100):
                failure = {"type": "failed", "stage": "start", "error": "x" * second}
                self.pool.receive(second, self.children[-1], failure if second else {"type": "exit", "code": 1})
                self.pool.resize(second, 1, 1)
        self.assertEqual((self.job.is_done, self.job.error), (True, "the process that samples ahead crashes: exit code 1"))
        self.assertEqual(len(self.children), 7)

    def test_loaders_that_crash_each_child_run_three_times(self):
        with self.assertLogs("distorch", "WARNING"):
            for second in range(0, 1000, 100):
                self.pool.resize(second, 1, 1)
                self.pool.receive(second, self.children[-1], READY)
                self.pool.warm_up(second, dict)
                if self.children[-1].sent:
                    self.pool.receive(second, self.children[-1], {"type": "exit", "code": -11})
        self.assertEqual([len(child.sent) for child in self.children], [1, 1, 1, 0])

    def test_child_that_does_not_accept_its_job_is_replaced(self):
        self.start_job()
        with self.assertLogs("distorch", "WARNING"):
            self.pool.resize(pool.ACCEPT_SECONDS + 1, 1, 1)
        self.assertIn("hangs", self.job.error)

    def test_silent_child_hangs_unless_it_waits_for_the_cluster(self):
        self.start_job()
        self.pool.receive(0, self.children[0], {"type": "accepted"})
        self.pool.resize(pool.START_SECONDS, 1, 1)
        self.children[0].awaits_cluster = True
        self.pool.resize(10 * pool.START_SECONDS, 1, 1)
        self.assertFalse(self.job.is_done)
        self.children[0].awaits_cluster = False
        with self.assertLogs("distorch", "WARNING"):
            self.pool.resize(11 * pool.START_SECONDS + 1, 1, 1)
        self.assertIn("hangs", self.job.error)


# A parent with one child, whose import of ComfyUI writes its pid into the scratch folder and then hangs.
PARENT = """
import sys, time, types
for name in ("pack", "pack.lookahead"):
    sys.modules[name] = types.ModuleType(name)
sys.modules["pack"].__path__, sys.modules["pack.lookahead"].__path__ = [sys.argv[1]], [sys.argv[1] + "/lookahead"]
sys.modules["folder_paths"] = types.ModuleType("folder_paths")
from pack.lookahead import process
child = process.Child({"argv": [], "path": [sys.argv[2], *sys.path], "secret_files": [], "lowers_integrity": True}, sys.argv[2], None, lambda *args: None)
time.sleep(60)
"""
IMPORT = """
import ctypes, os, signal, tempfile, time
{before}
with open(os.path.join(tempfile.gettempdir(), "part"), "w") as file:
    file.write(str(os.getpid()))
os.replace(file.name, os.path.join(tempfile.gettempdir(), "pid"))
{hang}
"""


def is_running(pid):
    if sys.platform == "win32":
        kernel = ctypes.WinDLL("kernel32")
        handle = kernel.OpenProcess(0x100000, False, pid)  # SYNCHRONIZE
        return bool(handle) and (kernel.WaitForSingleObject(handle, 0), kernel.CloseHandle(handle))[0] != 0
    state = subprocess.run(["ps", "-o", "stat=", "-p", str(pid)], capture_output=True, text=True, check=False).stdout if sys.platform != "linux" else ""
    with contextlib.suppress(OSError):
        state = state or pathlib.Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2]
    return state.strip()[:1] not in ("", "Z")


def poll(condition):
    """Returns the first true result of a condition, or a false one after a minute."""
    for _ in range(3000):
        if found := condition():
            break
        time.sleep(0.02)
    return found


class Processes(unittest.TestCase):
    def test_comfyui_without_cache_providers_gets_one_line(self):
        status = lookahead.Status()
        with self.assertLogs("distorch", "INFO") as logs, unittest.mock.patch.dict(sys.modules, {"comfy_execution.caching": object()}):
            lookahead.install(types.SimpleNamespace(prompt_queue=object()), status)
        self.assertEqual((status.read()["note"], status.read()["readiness"]["state"]), (lookahead.OLD_COMFYUI, "failed"))
        self.assertEqual(len(logs.output), 1)

    def test_channel_checks_lengths(self):
        pipe = io.BytesIO()
        channel.send(pipe, {"type": "result"}, b"abc")
        self.assertEqual(channel.receive(io.BytesIO(pipe.getvalue())), ({"type": "result"}, b"abc"))
        with self.assertRaises(EOFError):
            channel.receive(io.BytesIO(pipe.getvalue()[:-1]))
        with self.assertRaisesRegex(ValueError, "too large"):
            channel.receive(io.BytesIO(channel.LENGTHS.pack(2, 1 << 60) + b"{}"))

    def test_killed_parent_leaves_no_child(self):
        cases = {"the closed pipe": ("", "time.sleep(60)")}
        if sys.platform == "linux":
            cases["the closed pipe"] = "ctypes.CDLL(None).prctl(1, 0)", "time.sleep(60)"
            cases["the kernel, if it is stopped"] = "", "os.kill(os.getpid(), signal.SIGSTOP)"
        for name, (before, hang) in cases.items():
            with self.subTest(name), tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
                pathlib.Path(folder, "comfy.py").write_text(IMPORT.format(before=before, hang=hang))
                with subprocess.Popen([sys.executable, "-B", "-c", PARENT, os.path.dirname(os.path.dirname(process.PROGRAM)), folder]) as parent:
                    try:
                        pid = int(poll(lambda: list(pathlib.Path(folder).rglob("pid")))[0].read_text())
                        self.assertTrue(is_running(pid))
                    finally:
                        parent.kill()
                if not poll(lambda pid=pid: not is_running(pid)):
                    os.kill(pid, signal.SIGTERM if sys.platform == "win32" else signal.SIGKILL)
                    self.fail("the child has outlived its parent")
