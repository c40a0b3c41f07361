# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The loader's menu, and the line that shows a model loading."""

import unittest
from unittest import mock

from comfyui import cluster, nodes


class Menu(unittest.TestCase):
    def menu(self, listing: cluster.Listing) -> list[str]:
        with mock.patch.object(nodes.CLUSTER, "listing", return_value=listing):
            return list(nodes.loader_choice()[0])

    def test_the_demo_is_offered_before_its_first_use(self) -> None:
        self.assertEqual(self.menu(cluster.Listing()), [cluster.DEMO])
        files = [{"folder": "checkpoints", "name": "sdxl.sft", "id": "s"}]
        self.assertEqual(self.menu(cluster.Listing(files=files)), ["sdxl.sft", cluster.DEMO])
        self.assertEqual(self.menu(cluster.Listing([{"name": cluster.DEMO, "id": "d"}])), [cluster.DEMO])

    def test_a_model_is_listed_by_its_path_alone(self) -> None:
        rows = [("diffusion_models", "flux/dev.sft", "f"), ("diffusion_models", "x.sft", "a"), ("checkpoints", "x.sft", "b")]
        files = [{"folder": folder, "name": name, "id": file_id} for folder, name, file_id in rows]
        listing = cluster.Listing([{"name": "dev.sft", "id": "f"}], files=files)
        self.assertEqual(self.menu(listing), ["flux/dev.sft", "x.sft", "checkpoints/x.sft", cluster.DEMO])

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
