# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The loader's menu, and the line that shows a model loading."""

import unittest
from unittest import mock

from comfyui.cluster import cluster, late
from comfyui.cluster.endpoint import meter
from comfyui.cluster.endpoint import state as endpoint_state
from comfyui.nodes import nodes


class Menu(unittest.TestCase):
    def menu(self, listing: cluster.Listing) -> list[str]:
        with mock.patch.object(endpoint_state.cluster, "listing", return_value=listing):
            return list(nodes.loader_choice()[0])

    def test_the_demo_is_offered_before_its_first_use(self) -> None:
        self.assertEqual(self.menu(cluster.Listing()), [cluster.DEMO])
        files = [{"folder": "checkpoints", "name": "sdxl.sft", "id": "s"}]
        self.assertEqual(self.menu(cluster.Listing(files=files)), ["sdxl.sft", cluster.DEMO])
        self.assertEqual(self.menu(cluster.Listing([{"name": cluster.DEMO, "id": "d"}])), [cluster.DEMO])

    def test_a_model_is_listed_by_its_path_alone(self) -> None:
        rows = [
            ("diffusion_models", "flux/dev.sft", "f"),
            ("diffusion_models", "x.sft", "a"),
            ("checkpoints", "x.sft", "b"),
        ]
        files = [{"folder": folder, "name": name, "id": file_id} for folder, name, file_id in rows]
        listing = cluster.Listing([{"name": "dev.sft", "id": "f"}], files=files)
        self.assertEqual(self.menu(listing), ["flux/dev.sft", "x.sft", "checkpoints/x.sft", cluster.DEMO])

    def test_a_deleted_model_is_not_offered(self) -> None:
        models = [{"name": "wan.sft", "id": "w", "holders": []}, {"name": "flux.sft", "id": "f", "holders": ["den"]}]
        self.assertEqual(self.menu(cluster.Listing(models)), ["flux.sft", cluster.DEMO])
        self.assertNotIn("wan", cluster.Listing(models).tooltip())
        with mock.patch.object(cluster.Cluster, "client") as client:
            client().get.return_value = {"deployments": [], "models": models}
            self.assertEqual(cluster.Cluster().find(cluster.ANY), (None, models[1]))

    def test_the_tooltip_has_the_names_of_the_menu(self) -> None:
        model = {"name": "wan.sft", "id": "w", "architecture": "wan", "bytes": 2e9}
        listing = cluster.Listing([model], files=[{"folder": "diffusion_models", "name": "sub/wan.sft", "id": "w"}])
        self.assertEqual(listing.tooltip(), "sub/wan.sft: wan, 2 GB")

    def test_numbers_have_no_exponent(self) -> None:
        durations = {1e-9: "0 ms", 0.9997: "1 s", 12.34: "12.3 s", 1000: "16.7 min", 64400: "17.9 h", 3.6e7: "10,000 h"}
        self.assertEqual({v: cluster.seconds(v) for v in durations}, durations)
        self.assertEqual([cluster.size(v) for v in (999, 999.7e6, 2e12)], ["999 B", "1 GB", "2,000 GB"])

    def test_recorded_deployments_are_not_offered(self) -> None:
        listing = cluster.Listing(deployments=[{"name": "flux"}, {"name": "studio-vae", "recorded": {"part": "vae"}}])
        self.assertEqual(self.menu(listing), ["flux (deployment)", cluster.DEMO])

    def test_a_menu_without_a_cluster_has_one_entry(self) -> None:
        self.assertEqual(self.menu(cluster.Listing(problem="no cluster is set")), [cluster.NOTHING])


class Loading(unittest.TestCase):
    def test_wording(self) -> None:
        plan = [{"node": "den"}, {"node": "den", "members": [{"node": "den"}, {"node": "attic"}]}]
        deployment = {"name": "studio-distorch-demo", "spec": {"model": cluster.DEMO}, "plan": plan}
        for more, expected in (
            ({}, ""),
            ({"loaded_bytes": 2e6, "total_bytes": 3e9}, ": 2 MB of 3 GB"),
            ({"total_bytes": 3e9, "loading_detail": "copied 1 of 3 GB"}, ": copied 1 of 3 GB"),
        ):
            line = cluster.describe_loading({**deployment, **more})
            self.assertEqual(line, "Loading distorch_demo on den, attic" + expected)

    def test_waits_are_described_without_internal_terms(self) -> None:
        client, target = mock.Mock(), cluster.Target(mock.Mock(), "studio-klein")
        client.uploading.locked.return_value = False
        deployment = {
            "spec": {"model": "klein.safetensors"},
            "plan": [{"node": "den"}],
            "message": "stage 1",
            "seconds_left": 0,
        }
        for more, expected in (
            ({"state": "placing"}, "Choosing where to load klein"),
            ({"state": "waiting"}, "Waiting for another prompt to finish, because klein needs its memory"),
            ({"state": "loading", "seconds_left": 4.2}, "Loading klein on den, about 4 s left"),
            ({"state": "loading", "message": "node b lost", "loading_detail": "node b lost"}, "node b lost"),
            ({"state": "ready", "unready_nodes": ["attic"]}, "Running without attic until klein is loaded there"),
            ({"state": "ready", "message": "ready"}, ""),
        ):
            client.get.return_value = {**deployment, **more}
            self.assertEqual(late.Lookout(client, target, 0).why(), expected)

    def test_a_wait_for_another_prompt_counts_down_and_is_logged_once(self) -> None:
        target, call, shown = cluster.Target(mock.Mock(), "studio-klein"), mock.Mock(), []
        call.cancelled.wait.side_effect = lambda _: shown.append(target.waiting.rpartition(", ")[2])
        busy = [cluster.ClusterError("a run is open", "busy", {"seconds_left": left}) for left in (9, 8)]
        waiting = [{"name": "klein", "state": "waiting", "seconds_left": left} for left in (7, 6)]
        target.cluster.deployment.side_effect = waiting
        self.enterContext(mock.patch.object(cluster.Target, "owned", True))
        self.enterContext(mock.patch.object(endpoint_state, "machine"))
        self.enterContext(
            mock.patch.object(target, "_acquire", side_effect=[*busy, *waiting, {"name": "klein", "state": "ready"}])
        )
        with self.assertLogs("distorch", "INFO") as logs:
            target._await({}, [], call, "run", {})
        self.assertEqual((shown, len(logs.output)), ([f"about {left} s left" for left in (9, 8, 7, 6)], 2))

    def test_an_upload_is_named_by_its_part(self) -> None:
        recorded = {"part": "text_encoder", "files": [{"name": "t5.sft"}, {"name": "upload 15e3", "uploaded": True}]}
        for model, expected in (("upload 15e3", "the uploaded text encoder (studio-t5)"), ("t5.sft", "t5")):
            line = cluster.describe_loading({"name": "studio-t5", "spec": {"model": model}, "recorded": recorded})
            self.assertEqual(line, f"Loading {expected} on the cluster")

    def test_a_reason_is_logged_once(self) -> None:
        client, target = mock.Mock(), cluster.Target(mock.Mock(), "flux")
        client.uploading.locked.return_value, client.get.return_value = False, {"message": "node den lost"}
        lookout = late.Lookout(client, target, 0)
        with self.assertLogs(level="INFO") as logs, mock.patch.object(late, "show") as show:
            target._report("Loading flux")
            reason, target.waiting = lookout.why(), ""
            lookout.say(reason)
            lookout.say(lookout.why())
        self.assertEqual([r.args for r in logs.records], [("Loading flux",), ("node den lost",)])
        self.assertEqual(show.call_count, 2)

    def test_a_first_step_names_the_model_that_loads(self) -> None:
        client, target = mock.Mock(), cluster.Target(mock.Mock(), "unet")
        client.uploading.locked.return_value = False
        client.get.return_value = {"name": "unet", "state": "loading", "plan": [{"node": "den"}], "message": "stage 0"}
        with target._lock:
            self.assertEqual(late.Lookout(client, target, 0).why(), "Loading unet on den")

    def test_a_transfer_has_the_units_of_loading(self) -> None:
        with mock.patch.object(meter, "SHOW_SECONDS", 0), mock.patch.object(late, "show") as show:
            meter.Meter("sending", 3_000_000_000).skip(2_000_000)
        show.assert_called_once_with("sending: 2 MB of 3 GB (2 MB were there already)")
