# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The content of the sidebar tab. tests/real/sidebar_tab.py checks it in ComfyUI's page."""

import dataclasses
import json
from unittest import mock

import case
import server

from comfyui.cluster import connection
from comfyui.cluster.client import Client
from comfyui.cluster.endpoint import state as endpoint_state
from comfyui.executor import state as executor_state
from comfyui.gain import queues
from comfyui.sidebar import comparison, gpu_rows, page, sidebar
from comfyui.split_model.forwards import outcome

MACHINES = [{"name": name, "state": "ready", "address": "127.0.0.1:1", "memories": [{}]} for name in ("a", "b")]


class Sidebar(case.Connected):
    def describe(self):
        """Returns the content for a cluster of two machines, of which a is this one."""
        get = Client.get

        def with_summary(client, path, *args, **kwargs):
            return {"machines": MACHINES, "models": []} if path == "/v1/summary" else get(client, path, *args, **kwargs)

        with mock.patch.object(Client, "get", with_summary):
            return sidebar.describe(self.cluster)

    def test_problems(self):
        self.server.about = {}
        self.assertIn("update distorch on every PC", sidebar.describe(self.cluster)["problem"]["fix"])
        self.connect(self.server.line(token="revoked"))
        content = sidebar.describe(self.cluster)
        self.assertEqual(content["state"], "error")
        self.assertIn("the token is unknown", content["problem"]["fix"])
        self.connect("")
        self.assertEqual(sidebar.describe(self.cluster)["state"], "no_connection")

    def test_limits_of_machines(self):
        self.sample_on("b")
        self.answer_plans("a")
        self.assertEqual(self.describe()["limits"], [])
        problems = [
            {"severity": "note", "text": "b has moved."},
            {"severity": "broken", "text": "b is blocked.", "fix": "Allow it."},
        ]
        with mock.patch.dict(MACHINES[1], condition="unreachable", problems=problems):
            content = self.describe()
        self.assertEqual(
            [(p["what"], p["fix"]) for p in content["limits"]], [("b is blocked.", "Allow it."), ("b has moved.", "")]
        )
        self.assertEqual(content["comparison"], {})

    def test_missing_machine_has_a_fix(self):
        with mock.patch.dict(MACHINES[1], state="missing"):
            self.assertIn("Switch b on", self.describe()["limits"][0]["fix"])

    def test_this_pc_is_not_shown_as_disconnected_while_its_agent_starts(self):
        self.enterContext(mock.patch.object(connection, "is_managed", return_value=True))
        self.enterContext(mock.patch.object(sidebar.socket, "gethostname", return_value="A.home"))
        self.enterContext(mock.patch.object(endpoint_state.machine, "is_local", return_value=False))
        for machine in MACHINES:
            self.enterContext(mock.patch.dict(machine, state="missing"))
        rows = gpu_rows.build_rows(self.describe())
        self.assertEqual([(row.name, row.status.text) for row in rows[1:]], [("b", "Not connected")])

    def test_a_wait_is_shown_while_the_coordinator_answers(self) -> None:
        with mock.patch.object(endpoint_state.waiter, "describe", return_value="Waiting for a paused PC"):
            self.assertEqual([limit["fix"] for limit in self.describe()["limits"]], ["Waiting for a paused PC"])

    def sample_on(self, node):
        shares = json.dumps([{"node_name": node, "share": 1}])
        self.server.told = {"shares": shares, "comfyui": '{"a": 3}', "forecast": '{"step_s": 2}'}
        self.sample(self.load())

    def test_forecasts_give_an_image_no_ratio(self):
        self.assertNotIn("image", self.describe())
        self.sample_on("b")
        content = self.describe()
        self.assertRegex(content["image"]["headline"], r"^Sampling took [\d.]+ m?s$")
        self.assertEqual(content["image"]["rows"], [])
        self.assertRegex(content["image"]["detail"], r"^b 100 %\. No comparison: .*the route This GPU only\.$")
        self.assertNotIn(server.TOKEN, json.dumps(content))

    def test_image_with_a_baseline(self):
        self.sample_on("a")
        self.cluster.last_image = dataclasses.replace(self.cluster.last_image, total_seconds=5.0, alone_seconds=2.0)
        image = self.describe()["image"]
        self.assertEqual(image["headline"], "Sampling took 5 s, 2.5 times as long as ComfyUI alone")
        self.assertEqual([row["text"] for row in image["rows"]], ["5 s", "2 s"])
        self.assertEqual(image["detail"], "a 100 %. This machine computed everything.")

    def test_a_first_shared_image_has_an_estimate_and_no_ratio(self):
        clock = iter((0.0, 1.0, 2.0, 3.0, 10.0))
        shared = outcome.Outcome(lambda: next(clock))
        for saving in (30.0, 2.0, 3.0):  # The first step loads the model.
            shared.record({"shares": json.dumps([{"node_name": "a", "share": 1}])}, 1.0)
            shared.note_saving(saving)
        self.cluster.last_image = shared.finish("", {}, 3)
        gain = self.describe()["view"]["gain"]
        self.assertEqual((gain["headline"], gain["text"]), ("Sampling took 10 s", "ComfyUI alone needs about 19 s."))
        self.cluster.last_image = dataclasses.replace(self.cluster.last_image, alone_seconds=18.0)
        self.assertEqual(self.describe()["view"]["gain"]["headline"], "1.8 times as fast as ComfyUI alone")

    def test_finished_queue(self):
        self.assertNotIn("last_queue", self.describe())
        self.enterContext(mock.patch.object(endpoint_state.machine, "is_local", lambda machine: machine["name"] == "a"))
        for alone, obstacle, ratio, reason in (
            (30.0, "", ", 1.5 times as fast as ComfyUI alone", ""),
            (None, "it failed", "", " No comparison: it failed."),
        ):
            summary = queues.Summary(8, 20.0, {queues.COMFYUI: 5.0, "a": 1.0, "b": 2.0}, alone, obstacle)
            with mock.patch.object(
                executor_state.installation, "describe", return_value={"last_queue": dataclasses.asdict(summary)}
            ):
                found = self.describe()["last_queue"]
            self.assertEqual(
                (found["headline"], found["detail"]),
                (f"8 prompts took 20 s{ratio}", f"This GPU sampled 6 (75 %), b sampled 2 (25 %).{reason}"),
            )

    def answer_plans(self, node):
        layouts = {"distorch": {"image_seconds": 9, "queue_image_seconds": 5}, "comfyui_alone": {"image_seconds": 10}}
        found = {"text": "A queue gains.", "comfyui_node": node, "keep_in_comfyui": ["vae"], **layouts}
        found["approximations"] = [{"text": "It changes the output.", "enable": "Pass `--x`.", "compare": "Look."}]
        self.server.plan = {"feasible": True, "report": {"verdict": {"comparison": found, "request": {"steps": 20}}}}

    def test_the_verdict_is_requested_once(self):
        self.sample_on("b")
        self.answer_plans("a")
        with mock.patch.object(Client, "send", autospec=True, side_effect=Client.send) as send:
            self.describe()
            shown = self.describe()["comparison"]
        self.assertEqual(
            [call.args[2] for call in send.call_args_list], ["/v1/plan?verdict=true&deployment=there&steps=3"]
        )
        self.assertEqual(
            shown["title"], "Expected for this model, at 20 steps", "the title has the coordinator's steps"
        )
        self.assertEqual((shown["text"], [row["time"] for row in shown["rows"]]), ("A queue gains.", [9, 5, 10]))
        self.assertEqual(shown["options"], [{"text": "It changes the output.", "detail": "Pass --x. Look."}])

    def test_one_pc_has_a_verdict_only_with_two_gpus(self):
        self.sample_on("a")
        self.answer_plans("a")
        self.enterContext(mock.patch.dict(MACHINES[1], state="missing"))
        for names, has_verdict in ((("RTX 3090", "RAM"), False), (("RTX 3090", "RTX 3060"), True)):
            with mock.patch.dict(MACHINES[0], memories=[{"name": name} for name in names]):
                self.assertEqual(bool(self.describe()["comparison"]), has_verdict, names)

    def test_verdict_follows_the_settings_of_the_loader(self):
        client = mock.Mock(Client)
        with mock.patch.object(comparison, "_request") as request:
            for placed in ({"allocation": "a/cuda:0,*"}, {"virtual_vram": 1 << 30}):
                client.get.return_value = {"spec": placed}
                self.assertEqual(comparison.for_deployment(client, "there", 3), {})
            client.get.return_value = {"spec": {"numerics": "one"}}
            comparison.for_deployment(client, "there", 3)
        self.assertEqual([call.args[2] for call in request.call_args_list], [{"numerics": "one"}])

    def test_move_loaders_uses_only_a_verdict_about_this_machine(self):
        self.assertEqual(page.compare("tiny"), {"keep_in_comfyui": []})  # the plan has no verdict
        for node, parts in (("a", ["vae"]), ("b", [])):
            self.answer_plans(node)
            self.assertEqual(page.compare("tiny"), {"keep_in_comfyui": parts})

    def test_move_loaders_has_a_verdict_for_a_recorded_model(self):
        found = {"keep_in_comfyui": ["text_encoder"], "comfyui_alone": {"image_seconds": 3}}
        answers = {
            "/v1/files/header?folder=checkpoints&name=pony.sft": {"id": "f1", "architecture": ""},
            "/v1/files/comparison?id=f1&comfyui=a": {"comparison": found},
        }
        get = Client.get
        with mock.patch.object(
            Client, "get", lambda client, path, *args: answers.get(path) or get(client, path, *args)
        ):
            self.assertEqual(page.compare("pony.sft"), {"keep_in_comfyui": ["text_encoder"]})
            found["file_copy"] = {"text": "b can help after a copy"}
            self.assertEqual(page.compare("pony.sft")["file_copy"], "b can help after a copy")
            answers.popitem()
            self.assertEqual(page.compare("pony.sft"), {"keep_in_comfyui": []})
