# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Which node classes a child may run, which ones may run early in ComfyUI, and which packs a child imports."""

import types
import unittest
from unittest import mock

import nodes
import prompts

from comfyui.comfy_internals import boundary
from comfyui.scheduler.options import Imports, Permissions
from comfyui.scheduler.view import packs as packs_view
from comfyui.workers.planning import catalog


def make_class(pack, **members):
    module = pack and f"custom_nodes.{pack}"
    return type("Node", (), {"RETURN_TYPES": ("INT",), "RELATIVE_PYTHON_MODULE": module, **members})


CLASSES = {
    "KSampler": make_class(""),
    "SaveImage": make_class("", OUTPUT_NODE=True),
    "PreviewAny": make_class("", OUTPUT_NODE=True),
    "SamplerARVideo": make_class("", DISTORCH_LOOKAHEAD=True),
    "Paid": make_class("", API_NODE=True, DISTORCH_LOOKAHEAD=True),
    "Styler": make_class("My-Pack"),
    "Forbidden": make_class("My-Pack", DISTORCH_LOOKAHEAD=False),
    "Declared": make_class("declared", DISTORCH_LOOKAHEAD=True),
    "Writer": make_class("Reviewed"),
}


def make_catalog(listed=(), allowed=(), **imports):
    return catalog.Catalog(Permissions(frozenset(listed), frozenset(allowed)), Imports(**imports))


class Classes(unittest.TestCase):
    def setUp(self):
        self.enterContext(mock.patch.object(nodes, "NODE_CLASS_MAPPINGS", CLASSES))
        self.enterContext(mock.patch.object(catalog, "_read_reviewed", lambda: {"reviewed": {"Writer"}}))

    def test_only_prohibitions_keep_a_node_out_of_a_confined_child(self):
        for listed in ((), ("my-pack", "forbidden", "paid")):
            refused = {name for name in CLASSES if make_catalog(listed).classify(name).obstacle}
            self.assertEqual(refused, {"SamplerARVideo", "Paid", "Forbidden"})

    def test_the_user_can_exclude_a_class_or_a_pack(self):
        for line in ("!styler", "!my-pack"):
            known = make_catalog([line, "!"])
            obstacles = [known.classify(name).obstacle for name in ("Styler", "Writer", "KSampler")]
            self.assertEqual(obstacles, ["is excluded in distorch-lookahead.txt", "", ""])

    def test_missing_names_limit_the_kinds_of_job(self):
        def plan_without(feature):
            with mock.patch.dict(boundary.notices, {feature: "it is off"}):
                with mock.patch.object(prompts.CATALOG, "describe_host", catalog.Catalog.describe_host):
                    return prompts.plan_of(prompts.unchanged())

        for feature in (boundary.Feature.MODELS, boundary.Feature.RECORDING):
            plan = plan_without(feature)
            self.assertIn("cannot be replaced for an agent", str(plan.split))
            self.assertEqual((plan.needs_worker, prompts.refuse_guest(plan)), (True, ""))
        self.assertIsNone(plan_without(boundary.Feature.NODE_OUTPUTS).find_job())

    def test_only_known_and_listed_nodes_run_early_in_comfyui(self):
        def list_pure(**options):
            return {name for name in CLASSES if make_catalog(**options).classify(name).is_pure}

        self.assertEqual(list_pure(allowed=["my-pack"]), {"KSampler", "PreviewAny", "Declared"})
        self.assertEqual(list_pure(listed=["my-pack"]) - list_pure(), {"Styler"})

    def test_the_tab_suggests_listing_only_a_node_for_which_that_helps(self):
        listable = {name for name in CLASSES if make_catalog().classify(name).may_be_listed}
        self.assertEqual(listable - {"Declared"}, {"Styler", "Writer"})

    def test_setup_asks_about_a_skipped_pack_until_it_is_declined(self):
        imports = Imports(gaps=("connection",), skipped=("My-Pack", "New"))
        self.assertEqual(packs_view.describe(imports)["unanswered"], ["My-Pack", "New"])
        packs = packs_view.describe(imports, {"my-pack"})
        self.assertEqual((packs["unanswered"], packs["skipped"]), (["New"], ["My-Pack", "New"]))

    def test_gaps_limit_the_packs_and_their_native_writers(self):
        known = make_catalog(gaps=("connection",), skipped=("My-Pack",))
        self.assertEqual(known.list_trusted_packs() - {""}, {"declared", "reviewed"})
        refused = [bool(known.classify(name).obstacle) for name in ("Styler", "Writer", "Declared")]
        self.assertEqual(refused, [True, True, False])
        packs = packs_view.describe(known.imports)
        self.assertEqual((packs["skipped"], "open connections" in packs["risk"]), (["My-Pack"], True))
        for options in ({"listed": ["styler"]}, {"allowed": ["my-pack"]}):
            self.assertIn("my-pack", make_catalog(**options).list_trusted_packs())


class NewClassesOfComfyUI(unittest.TestCase):
    """No list names them, so their schemas decide."""

    def classify(self, pack="", **members):
        with mock.patch.object(nodes, "NODE_CLASS_MAPPINGS", {"New": make_class(pack, FUNCTION="run", **members)}):
            return make_catalog().classify("New")

    def test_a_node_that_waits_or_keeps_state_stays_in_comfyui(self):
        async def wait(self):
            pass

        state = {"RETURN_TYPES": ("MODEL_STATE",), "IS_CHANGED": lambda: 0}
        for members, cause in (({"run": wait}, "waits for the user"), (state, "keeps state")):
            kind = self.classify(**members)
            self.assertIn(cause, kind.obstacle)
            self.assertEqual((kind.is_pure, kind.is_for_confined_guests), (False, False))
            self.assertEqual(self.classify("pack", **members).obstacle, "", "a pack's node is observed instead")

    def test_a_node_that_reads_an_input_file_is_pure(self):
        kind = self.classify(RETURN_TYPES=("IMAGE", "VIDEO"), IS_CHANGED=lambda: 0)
        self.assertEqual((kind.is_pure, kind.obstacle), (True, ""))

    def test_the_schema_marks_a_loop(self):
        kinds = [self.classify("pack", SCHEMA=types.SimpleNamespace(loop_boundary=end)) for end in ("start", "end")]
        self.assertEqual([(kind.begins_loop, bool(kind.obstacle)) for kind in kinds], [(True, True), (False, True)])


class ReviewedPacks(unittest.TestCase):
    def test_shipped_list_is_read(self):
        self.assertIn("rgthree-comfy", catalog._read_reviewed())
