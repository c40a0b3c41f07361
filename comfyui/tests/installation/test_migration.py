# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The files that earlier releases have left in ComfyUI's user directory open whole."""

import json
import os
import pathlib
import tempfile
import unittest
from unittest import mock

from comfyui.checks import store
from comfyui.comfy_internals.host import user_settings
from comfyui.executor.driver import stored_origins, stored_times
from comfyui.farm import digests
from comfyui.gain import baselines
from comfyui.prompts import graph
from comfyui.setup import marker
from comfyui.workers import settings

# By release and path: the files of a ComfyUI that was paired and has run prompts.
RELEASED = json.loads((pathlib.Path(__file__).parents[1] / "testdata" / "released_user_files.json").read_bytes())
SETTINGS = "default/comfy.settings.json"


class ReleasedFiles(unittest.TestCase):
    def install(self, files):
        self.user = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.enterContext(mock.patch.dict(os.environ, DISTORCH_TEST_USER=str(self.user), DISTORCH_CONNECTION="line"))
        (self.user / "default").mkdir()
        for name, content in files.items():
            (self.user / name).write_text(json.dumps(content))

    def load(self, name):
        return json.loads((self.user / name).read_bytes())

    def test_settings_and_pairings(self):
        for release in RELEASED:
            with self.subTest(release):
                self.install(RELEASED[release])
                user_settings.migrate()
                self.assertEqual((settings.read().uses_other_gpus, settings.read().route), (True, "automatic"))
                self.assertEqual(vars(marker.read()), RELEASED[release][marker.FILE])

    def test_a_setup_without_a_route_gets_automatic_and_keeps_its_single_prompts(self):
        switch, route, shares = "distorch.useOtherPCs", "distorch.route", "distorch.shareSingleImages"
        kept = {route: "automatic", shares: False}
        for stored, added in (
            ({switch: True}, kept),
            ({switch: False, route: "", shares: None}, kept),
            ({switch: True, shares: True}, {route: "automatic"}),
            ({switch: True, route: "automatic"}, {}),
            ({switch: True, route: "attic"}, {}),
            ({"distorch.waitMinutes": 5}, {}),  # Turning the switch on gives it the values of a new setup.
        ):
            with self.subTest(stored):
                self.install({SETTINGS: {**stored, "Comfy.Locale": "ja", "distorch.routeOfferDismissed": True}})
                for _ in range(2):
                    user_settings.migrate()
                    self.assertEqual(self.load(SETTINGS), {**stored, **added, "Comfy.Locale": "ja"})

    def test_missing_or_unreadable_settings_are_not_written(self):
        self.install({})
        user_settings.migrate()
        self.assertFalse((self.user / SETTINGS).exists())
        (self.user / SETTINGS).write_text('{"distorch.useOtherPCs": true, ')
        user_settings.migrate()
        self.assertEqual((self.user / SETTINGS).read_text(), '{"distorch.useOtherPCs": true, ')

    def test_times_and_samplings_are_written_again_without_loss(self):
        for release in ("e9ab25c", "1a1024b"):
            for module in (stored_times, stored_origins):
                with self.subTest(release, file=module.FILE.name):
                    self.install(RELEASED[release])
                    module.write(module.read())
                    self.assertEqual(self.load(module.FILE.name), RELEASED[release][module.FILE.name])

    def test_checks_are_written_again_without_loss(self):
        for release, files in RELEASED.items():
            with self.subTest(release):
                self.install(files)
                checks = store.Store(str(self.user / store.FILE))
                checks.record(*checks.list_outcomes())
                self.assertEqual(self.load(store.FILE), {"version": 1, "proofs": [], **files[store.FILE]})

    def test_bare_baselines_outlast_the_next_write(self):
        self.install({baselines.FILE.name: {graph.digest([baselines.describe_setup(), "old"]): 2.5}})
        times = baselines.Baselines()
        times.add("new", 1.5)
        times.save()
        self.assertEqual(list(map(baselines.Baselines().find, ("old", "new"))), [2.5, 1.5])

    def test_proofs_join_the_exclusions_and_overrides_in_one_file(self):
        (released,) = RELEASED["1a1024b"][store.FILE]["outcomes"]
        failures = [{**released, "model": str(each), "has_passed": False, "is_overridden": each} for each in (0, 1)]
        for proofs in ([["pair", "old"]], {"version": 1, "proofs": [["pair", "old"]]}):
            for outcomes in (failures, []):
                checks = {store.FILE: {"outcomes": outcomes}} if outcomes else {}
                self.install({"distorch-versions.json": proofs, **checks})
                store.StoredProofs().add("pair", "new")
                merged = {"version": 1, "outcomes": outcomes, "proofs": [["pair", "old"], ["pair", "new"]]}
                self.assertEqual(self.load(store.FILE), merged)
                store.StoredProofs().remove(["pair"], ["old"])
                self.assertEqual(store.Store(str(self.user / store.FILE)).list_proofs(), [("pair", "new")])

    def test_bare_digests_spare_the_reading_of_a_model(self):
        self.install({"model": 1})
        path = str(self.user / "model")
        (self.user / digests.FILE.name).write_text(json.dumps({path: [*digests.read_version(path), "stored"]}))
        self.enterContext(mock.patch.object(digests, "find_files", return_value={"vae": path}))
        self.assertEqual(digests.DigestCache().describe(["model"], 60), {"model": {"vae": "stored"}})
