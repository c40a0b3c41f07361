# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A running prompt waits through an outage. The clock advances only in the pauses between two attempts."""

import json
import os
import pathlib
import types
from unittest import mock

import case
import comfy.model_management as mm
import folder_paths
import server
import torch
from real.processes import wait_for

from comfyui.cluster import client, connection
from comfyui.cluster.endpoint import outage
from comfyui.cluster.endpoint import state as endpoint_state
from comfyui.nodes import nodes
from comfyui.split_model.forwards import runs
from comfyui.split_model.models import diffusion
from endpoint.test_causes import CAUSES

FARM = "distorch-" + "a2" * 13


def absent(name="attic", seconds=5, measuring=False):
    return {"name": name, "seconds": seconds, "measuring": measuring}


class Waiting(case.Connected):
    def setUp(self):
        super().setUp()
        self.now, self.down_until, self.texts, self.extra, self.on_pause = 0.0, 0.0, [], {}, lambda: None
        self.running = {0: (0, "id", {}, self.extra)}
        comfyui = types.SimpleNamespace(
            prompt_queue=types.SimpleNamespace(currently_running=self.running),
            last_node_id="1",
            send_progress_text=lambda text, _: self.texts.append(text),
        )
        exchange = client.Client._once

        def refuse_while_down(*args):
            if self.now < self.down_until:
                raise ConnectionRefusedError
            return exchange(*args)

        def pause(call):
            self.now += 10
            self.on_pause()
            call.check()

        for patch in (
            mock.patch.object(server, "PromptServer", types.SimpleNamespace(instance=comfyui), create=True),
            mock.patch.object(client.Client, "_once", refuse_while_down),
            mock.patch.object(endpoint_state, "waiter", outage.Waiter(lambda: self.now)),
            mock.patch.object(outage, "_pause", pause),
            mock.patch.object(outage, "log"),
            mock.patch("comfyui.split_model.forwards.runs.PATIENCE_SECONDS", 0),
        ):
            self.enterContext(patch)

    def set_minutes(self, minutes):
        file = pathlib.Path(folder_paths.get_user_directory(), "default", "comfy.settings.json")
        file.parent.mkdir(exist_ok=True)
        file.write_text(json.dumps({outage.SETTING: minutes}))
        self.addCleanup(file.unlink, missing_ok=True)

    def refuse_forwards(self, until, *answer):
        def fault(handler, _):
            is_last = self.now >= until
            handler.fail(*answer)
            return is_last

        self.server.fault = fault

    def assert_right(self, latent):
        self.assertLess((latent - case.local(server.condition(), dtype=torch.bfloat16)).abs().max(), 1e-5)
        self.assertEqual(endpoint_state.waiter.describe(), "")

    def test_loader_waits_and_says_why(self):
        self.down_until = 600
        model = self.load()
        self.assertRegex(self.texts[0], "^Waiting for the cluster, for up to 30 min: .*connection refused")
        self.assertRegex(self.texts[-2], "up to 21 min")
        self.assertEqual(self.texts[-1], " ")
        outage.log.warning.assert_called_once()
        self.assert_right(self.sample(model))

    def test_loader_waits_for_the_cluster_that_the_pack_starts(self):
        self.connect("")
        self.addCleanup(connection.set_managed, None)
        self.on_pause = lambda: connection.set_managed(self.server.line())
        for stored in ("", self.server.line()):  # the first start, and the next morning
            connection.set_managed(stored)
            self.texts.clear()
            self.down_until = self.now + 30
            self.assert_right(self.sample(self.load()))
            self.assertIn("the distorch tab", self.texts[0])

    def test_sampling_continues_at_its_step(self):
        self.assert_right(self.sample(self.load(), callback=lambda *_: setattr(self, "down_until", 900)))
        self.assertEqual((self.now, len(self.server.forwards)), (900, 3))

    def test_each_prompt_has_the_whole_limit(self):
        self.set_minutes(2)
        self.down_until = 200
        with self.refused("gave up waiting for the cluster after 2 min", "Minutes to wait", "connection refused"):
            self.load()
        self.assertEqual(self.now, 120)
        self.assert_right(self.sample(self.load()))

    def test_nested_requests_wait_once(self):
        self.down_until = 1e9
        with self.assertRaises(outage.Unreachable):
            endpoint_state.waiter.retry(lambda: outage.get(self.cluster.client, "/v1"), self.cluster.client)
        self.assertEqual(self.now, 1800)

    def test_limit_ignores_invalid_values(self):
        for value, seconds in ((0, 0), (0.5, 30), ("7", 420), (-1, 1800), ("soon", 1800), (None, 1800), ("nan", 1800)):
            self.set_minutes(value)
            self.assertEqual(outage.read_limit_seconds(), seconds, value)
        with mock.patch.dict(os.environ, {outage.VARIABLE: "0"}):
            self.assertEqual(outage.read_limit_seconds(), 0)

    def test_limit_may_be_infinite(self):
        self.set_minutes("inf")
        self.down_until = 20
        self.load()
        self.assertRegex(self.texts[0], "^Waiting for the cluster: ")

    def test_client_id_is_that_of_the_farm(self):
        self.assertEqual(outage.FARM_CLIENT.pattern, CAUSES["client"])

    def test_interrupt_ends_the_wait(self):
        model = self.load()
        self.sample(model)

        def interrupt(call):
            mm.interrupted.set()
            call.cancelled.wait(case.HANG_SECONDS)
            call.check()

        def lose(*_):
            self.down_until = 1e9

        with mock.patch.object(outage, "_pause", interrupt):
            for node in (lambda: self.sample(model, callback=lose), self.load):
                mm.interrupted.clear()
                self.assertRaises(mm.InterruptProcessingException, node)

    def test_only_prompts_without_another_way_wait(self):
        self.down_until = 1e9
        with endpoint_state.waiter.disabled(), self.refused("does not answer"):
            self.load()
        self.running[0] = self.running[0][:3]  # as in a child
        self.assertRaises(RuntimeError, self.load)
        self.running.clear()
        self.assertRaises(RuntimeError, self.load)
        self.assertEqual(self.now, 0)

    def test_worker_of_a_farm_gives_its_prompt_back(self):
        self.extra["client_id"] = FARM
        for node in (lambda: self.sample(self.load(), callback=lambda *_: setattr(self, "down_until", 1e9)), self.load):
            self.now = 0
            with self.assertRaises(RuntimeError) as raised:
                node()
            self.assertEqual((type(raised.exception).__name__, self.now), (CAUSES["exceptions"]["unreachable"], 20))

    def test_paused_pcs(self):
        self.refuse_forwards(300, 503, "paused", "attic is paused")
        self.assert_right(self.sample(self.load()))
        self.assertIn("Waiting for a paused PC, for up to 30 min: attic is paused", self.texts)

    def test_wait_names_the_paused_pc_and_then_the_outage(self):
        for module in ("client", "cluster"):  # Their retries would wait in real time.
            self.enterContext(mock.patch(f"comfyui.cluster.{module}.PATIENCE_SECONDS", 0))
        self.refuse_forwards(300, 503, "paused", "it is paused")
        self.on_pause = lambda: setattr(self, "down_until", 200)
        listed = {"nodes": [{"name": "attic", "condition": "paused"}, {"name": "den"}]}
        with mock.patch.object(
            endpoint_state.waiter, "_list_nodes", lambda *_: None if self.now < self.down_until else listed
        ):
            self.assert_right(self.sample(self.load()))
        subjects = [text.partition(",")[0] for text in self.texts if text.startswith("Waiting")]
        self.assertEqual(subjects[:2], ["Waiting for attic to resume", "Waiting for the cluster"])

    def test_text_is_cleared_after_its_node_has_ended(self):
        self.down_until, self.on_pause = 10, lambda: setattr(server.PromptServer.instance, "last_node_id", None)
        self.load()
        self.assertEqual(self.texts[1:], [" "])

    def test_worker_of_a_farm_waits_for_a_pause_unless_it_has_the_file(self):
        self.extra["client_id"], inputs = FARM, {"instead_of": "diffusion_models/tiny.safetensors"}
        self.running[0][2]["1"] = {"class_type": "DistorchLoadDiffusionModel", "inputs": inputs}
        self.refuse_forwards(300, 503, "paused", "attic is paused")
        with self.assertRaises(RuntimeError) as raised:
            self.sample(self.load())
        self.assertEqual((type(raised.exception).__name__, self.now), ("DistorchNotPlaced", 0))
        inputs.clear()
        self.assert_right(self.sample(self.load()))

    def test_worker_of_a_farm_waits_for_a_lost_pc_unless_the_farm_may_retry(self):
        self.extra["client_id"], self.server.absent = FARM, [absent()]
        self.running[0][2]["1"] = loader = {"class_type": "DistorchLoadDiffusionModel"}
        self.refuse_forwards(300, 409, "conflict", "5 GB short", {"feasible": False})
        for inputs in (
            {"instead_of": "diffusion_models/tiny.safetensors"},
            {"compare_files": True},
            {"allocation": "cuda:1,*"},
        ):
            loader["inputs"] = inputs
            with self.assertRaises(RuntimeError) as raised:
                self.sample(self.load())
            self.assertEqual((type(raised.exception).__name__, self.now), ("DistorchNotPlaced", 0))
        loader["inputs"] = {
            name: spec[1].get("default") for name, spec in nodes.placement_inputs().items() if len(spec) > 1
        }
        self.assert_right(self.sample(self.load()))
        self.assertIn("Waiting for attic, for up to 30 min: 5 GB short", self.texts)

    def test_sleep_does_not_use_up_the_limit(self):
        self.down_until = 8 * 3600 + 60
        self.on_pause = lambda: setattr(self, "now", max(self.now, 8 * 3600))
        self.assert_right(self.sample(self.load()))

    def test_header_is_read_again_after_an_outage(self):
        self.down_until, get, answered = 100, diffusion.headers.get, []

        def get_late(*args, **query):
            if self.now < 120:
                raise outage.ClusterError("its holder has not returned", "unavailable")
            answered.append(args[1])
            return get(*args, **query)

        with mock.patch.object(diffusion.headers, "get", get_late):
            self.load()
        self.assertIn("/header", answered)

    def test_status_node_waits(self):
        self.down_until = 100
        nodes.ClusterStatus().show()
        self.assertEqual(self.now, 100)

    def test_model_that_needs_a_lost_pc(self):
        self.server.absent = [absent()]
        self.refuse_forwards(300, 409, "conflict", "5 GB short", {"feasible": False})
        self.assert_right(self.sample(self.load()))
        self.assertIn("Waiting for attic, for up to 30 min: 5 GB short", self.texts)

    def list_unreachable_pc(self, seconds):
        """The PC is registered but unreachable for some seconds, and then absent."""

        def list_nodes(*_):
            if self.now < seconds:
                return {"nodes": [{"name": "den"}, {"name": "attic", "condition": "unreachable"}]}
            return {"nodes": [{"name": "den"}], "absent": [absent()]}

        self.enterContext(mock.patch.object(endpoint_state.waiter, "_list_nodes", list_nodes))

    def test_model_that_needs_a_lost_pc_whose_lease_has_not_expired(self):
        self.list_unreachable_pc(20)
        self.refuse_forwards(300, 409, "conflict", "no node can be used", {"feasible": False})
        self.assert_right(self.sample(self.load()))
        self.assertEqual({text.partition(",")[0] for text in self.texts if "Waiting" in text}, {"Waiting for attic"})

    def test_pc_that_stays_unreachable_delays_the_error_only_briefly(self):
        self.list_unreachable_pc(1e9)
        self.refuse_forwards(1e9, 409, "conflict", "no node can be used", {"feasible": False})
        with self.refused("no node can be used"):
            self.sample(self.load())
        self.assertEqual(self.now, outage.SETTLE_SECONDS)

    def test_other_errors_come_at_once(self):
        self.server.absent = [absent(seconds=86400)]
        for answer in (
            (409, "conflict", "words", {"feasible": False}),
            (503, "unavailable", "words"),
            (400, "bad_request", "words"),
        ):
            self.refuse_forwards(1e9, *answer)
            with self.refused("words"):
                self.sample(self.load())
        self.server.absent = [absent()]
        with self.refused("no deployment typo"):
            self.load("typo (deployment)")
        with self.refused("no running PC cellar"):
            nodes.LoadDiffusionModel().load("tiny.safetensors", "default", 0, "", run_on="cellar")
        self.assertEqual(self.now, 0)

    def test_coordinator_returns_before_its_agents(self):
        self.down_until, spec = 100, self.server.deployments.pop("there")
        self.on_pause = lambda: self.now >= 110 and self.server.deployments.update(there=spec)
        self.assert_right(self.sample(self.load()))

    def test_sleep_is_no_missed_deadline(self):
        model, clock = self.load(), [0.0]
        look = self.enterContext(mock.patch.object(runs.late.Lookout, "look"))

        def sleep(handler, _):
            wait_for("the sampler to watch the clock", case.HANG_SECONDS, lambda: look.called)
            with mock.patch.object(
                endpoint_state.waiter, "record_outage", wraps=endpoint_state.waiter.record_outage
            ) as record:
                clock[0] += 8 * 3600
                wait_for("the sleep to be noticed", case.HANG_SECONDS, lambda: record.called)
            handler.fail(504, "deadline", "no progress")
            return True

        self.server.fault = sleep
        with mock.patch.object(runs, "time", mock.Mock(wraps=runs.time, monotonic=lambda: clock[0])):
            self.assert_right(self.sample(model))

    def test_awaited_pcs(self):
        listed = {"nodes": [{}], "absent": [absent("old", 4000), absent("new"), absent("starting", 4000, True)]}
        self.assertEqual(outage.name_awaited_pcs(listed, 1800), ["new", "starting"])
        self.assertEqual(outage.name_awaited_pcs({**listed, "nodes": []}, 0), ["old", "new", "starting"])
        self.assertEqual(outage.name_awaited_pcs({"nodes": []}, 1800), [])
