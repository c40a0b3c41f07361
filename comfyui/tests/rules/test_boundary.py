# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The table of ComfyUI's names, against the pack, the double, PyTorch and recorded ComfyUIs."""

import ast
import contextlib
import functools
import json
import pathlib
import sys
import types
import unittest
from unittest import mock

import case
import comfy.model_management as mm
import comfy.ops
import comfy.utils
import comfyui_version
import execution
import signatures
import torch
import unlisted_names
import used_names
from comfy import LocalOnly, context_windows
from models import test_deferred_parts
from models.test_loaders import FakeCluster

import comfyui
from comfyui.cluster.endpoint import unload
from comfyui.comfy_internals import boundary
from comfyui.comfy_internals.boundary import Feature
from comfyui.comfy_internals.boundary.entry import Use, declare
from comfyui.comfy_internals.host import input_copies, interrupt, literals
from comfyui.comfy_internals.host import state as host_state
from comfyui.errors import NeedsLocalModel
from comfyui.executor.installation import Installation
from comfyui.nodes import run_on_cluster
from comfyui.sidebar import sidebar
from comfyui.split_model.deferred import loops, windows
from comfyui.split_model.recording import dirty_flags, loading, overrides, recorder, reuse
from comfyui.workers.child import launch

PACK = pathlib.Path(comfyui.__file__).parent
SWITCH = "checks cluster/sharing executor gain lookahead node_outputs prompts scheduler setup shared_forward workers"
# A mismatch of the first three turns the switch off. The switch works without the others, and the tab names them.
FEATURES_OF_SWITCH = (
    Feature.PACK,
    Feature.MODELS,
    Feature.LOOKAHEAD,
    Feature.NODE_OUTPUTS,
    Feature.BUFFER_RELEASE,
)


def read_sources():
    """Returns the pack's source texts, by their paths within the pack."""
    paths = (file.relative_to(PACK) for file in PACK.rglob("*.py"))
    return {
        path: (PACK / path).read_text(encoding="utf-8")
        for path in paths
        if {"tests", "boundary"}.isdisjoint(path.parts)
    }


@contextlib.contextmanager
def checked(entries=boundary.ENTRIES):
    """Repeats the check of the start, and yields its log."""
    with mock.patch.dict(boundary.notices), mock.patch.object(boundary.log, "warning") as warning:
        with mock.patch.object(boundary, "ENTRIES", entries):
            boundary.check()
        yield str(warning.call_args_list)


@contextlib.contextmanager
def without(name):
    """Checks the table while a function of the double is missing, and restores the function."""
    entry = next(entry for entry in boundary.ENTRIES if entry.name == name)
    owner = functools.reduce(getattr, entry.path[:-1], sys.modules[entry.module])
    with contextlib.ExitStack() as stack:
        with mock.patch.object(owner, entry.path[-1], None):
            stack.enter_context(checked())
        yield


def turned_off(feature):
    return mock.patch.dict(boundary.notices, {feature: "it is off"})


class Table(unittest.TestCase):
    """test_missing_names.py checks the names that only a ComfyUI with a server must have."""

    def test_the_double_and_the_installed_libraries_match(self):
        self.assertEqual(boundary.notices, {})
        with checked():
            self.assertEqual(boundary.notices, {})

    def test_real_comfyuis_match(self):
        recorded = json.loads(signatures.RECORDED.read_text(encoding="utf-8"))
        self.assertLessEqual({"0.3.64", comfyui_version.__version__}, set(recorded))
        for version, found in recorded.items():
            self.assertEqual(
                signatures.list_mismatches(version, found), [], "after a new entry, run signatures.py record"
            )

    def test_main_is_read_and_never_imported(self):
        entries = declare(Feature.TILES, Use.READ, "", "main", "start_comfyui(asyncio_loop=)", "prompt_worker(queue)")
        with checked(entries):
            self.assertRegex(
                boundary.notices[Feature.TILES], r"because main.prompt_worker takes \(q, [^,]*\) instead of"
            )
            self.assertNotIn("start_comfyui", boundary.notices[Feature.TILES])
        self.assertNotIn("main", sys.modules)

    def test_an_attribute_is_found_after_its_class_has_moved(self):
        entries = declare(Feature.TILES, Use.READ, "", "comfy.utils:Moved", ".currently_running")
        with mock.patch.object(comfy.utils, "Moved", execution.PromptQueue, create=True), checked(entries):
            self.assertEqual(boundary.notices, {})

    def test_parameters(self):
        for declared, accepted, refused in (
            ("(a, b=)", ["(a=, b=)", "(a, b=, c=, *more)"], ["(a)", "(a, b)", "(b=, a=)", "(a, c=)", "async (a, b=)"]),
            ("(a)", ["(a)", "(*args, *kwargs)"], ["(a, b)", "(*args)", "async (*args, *kwargs)"]),
            ("(a, ..., c=)", ["(a, b, c=)"], ["(a, b)", "(b, a, c=)"]),
        ):
            (entry,) = declare(Feature.TILES, Use.READ, "", "module", f"f{declared}")
            self.assertEqual([found for found in accepted + refused if entry.compare(found)], refused)

    def test_changed_parameters_count_only_in_comfyuis_own_code(self):
        def of_a_pack(path):
            pass

        with mock.patch.object(comfy.utils, "load_torch_file", of_a_pack), checked():
            self.assertEqual(boundary.notices, {})
        of_comfyui = functools.wraps(types.FunctionType(of_a_pack.__code__, vars(comfy.utils)))(lambda: None)
        with mock.patch.object(comfy.utils, "load_torch_file", of_comfyui), checked() as log:
            self.assertRegex(log, r"load_torch_file takes \(path\) instead of \(ckpt, .* in ComfyUI 0.50.0; update")

    def test_an_optional_name_must_match_if_it_exists(self):
        for declaration, is_on in (("absent(a) optional", True), ("load_torch_file(other) optional", False)):
            with self.subTest(declaration), checked(declare(Feature.TILES, Use.READ, "", "comfy.utils", declaration)):
                self.assertEqual(boundary.is_on(Feature.TILES), is_on)

    def test_a_name_is_required_from_its_version_on(self):
        replace = functools.partial(overrides.override, "comfy.ops", "_fp16_linear_wanted", bool, None)
        with mock.patch.dict(vars(comfy.ops)):
            del comfy.ops._fp16_linear_wanted
            with mock.patch.object(comfyui_version, "__version__", "0.41.0"), checked():
                replace()
                self.assertEqual(boundary.notices, {})
            with checked():
                self.assertEqual(list(boundary.notices), [Feature.RECORDING])
                self.assertRaises(AttributeError, replace)


class Pack(unittest.TestCase):
    def test_its_source_has_no_unlisted_name(self):
        unlisted = unlisted_names.find_in_sources(read_sources().values())
        self.assertEqual(unlisted, set(), "add these names to comfyui/comfy_internals/boundary/table.py")

    def test_each_name_of_comfyui_is_listed_for_a_feature_of_its_user(self):
        of_switch = [entry for entry in boundary.ENTRIES if entry.feature in FEATURES_OF_SWITCH or entry.is_optional]
        unlisted = {}
        for path, source in read_sources().items():
            is_switch = path.as_posix().startswith(tuple(SWITCH.split())) and "confinement" not in path.parts
            used = used_names.find_used(source, is_switch)
            if names := used_names.find_unlisted(used, of_switch if is_switch else boundary.ENTRIES):
                unlisted[str(path)] = sorted(names)
        self.assertEqual(
            unlisted, {}, "add these names to comfy_internals/boundary/table.py; the switch needs Feature.LOOKAHEAD"
        )

    def test_each_flag_that_a_child_sets_is_listed(self):
        flags = {
            f"comfy.cli_args.args.{name}" for name in (*launch.START_FLAGS, *launch.CHILD_FLAGS, *launch.CPU_FLAGS)
        }
        self.assertEqual(flags - unlisted_names.list_names("REPLACED"), set())

    def test_each_way_to_reach_a_public_name_is_found(self):
        for source, name in (
            ("import comfy.sd; comfy.sd.new()", "comfy.sd.new"),
            ("from comfy_execution.graph import New", "comfy_execution.graph.New"),
            ("from comfy import utils as u; u.new", "comfy.utils.new"),
            ("import node_helpers", "node_helpers"),
            ("importlib.import_module('server').Other(loop)", "server.Other"),
            ("args = sys.modules['comfy.cli_args'].args; args.new_flag = True", "comfy.cli_args.args.new_flag"),
            ("NAME = 'nodes'; getattr(sys.modules.get(NAME), 'new', None)", "nodes.new"),
            ("if module := sys.modules.get('nodes'): hasattr(module, 'new')", "nodes.new"),
            ("import execution; execution.CacheType.NEW", "execution.CacheType.NEW"),
            ("WATCHED = ('comfy.sd.new',)", "comfy.sd.new"),
            ("self._server.new", "server.PromptServer.new"),
            ("server.prompt_queue.new", "execution.PromptQueue.new"),
            ("state.queue.new", "execution.PromptQueue.new"),
            ("executor.caches.outputs.new(node)", "comfy_execution.caching.BasicCache.new"),
            ("executor.class_obj.new", "comfy.samplers.CFGGuider.new"),
        ):
            with self.subTest(source):
                self.assertEqual(used_names.find_unlisted(used_names.find_used(source, True), boundary.ENTRIES), {name})

    def test_unlisted_names_are_found(self):
        for source in (
            "import torch; torch._C._new",
            "import comfy.sd; comfy.sd._step",
            "from comfy.sd import _new",
            "import torch._new",
            "model._new",
            "getattr(model, '_new', None)",
            "import comfy.sd; comfy.sd.load_clip = f",
            "from comfy import sd; owner = sd.VAE; owner.get_sd = f",
            "import nodes as n; setattr(n, name, f)",
        ):
            self.assertEqual(len(unlisted_names.find_in_sources([source])), 1, source)
        self.assertRaisesRegex(LookupError, "table.py", overrides.override, mm.__name__, "loaded_models", bool, None)

    def test_it_replaces_and_overrides_the_listed_names(self):
        unlisted_names.install_replacements(comfyui)
        with reuse.ModuleCache().attach(mock.Mock()):
            replaced = unlisted_names.find_replaced(comfyui)
        of_the_server = {entry.name for entry in boundary.ENTRIES if entry.feature is Feature.LOOKAHEAD}
        replaced.add("folder_paths.models_dir")  # a string, which test_model_volumes.py checks
        self.assertEqual(replaced - of_the_server, unlisted_names.list_names("REPLACED") - of_the_server)
        self.assertEqual(unlisted_names.find_overridden(comfyui) - unlisted_names.list_names(), set())

    def test_comfyuis_own_gpu_decides_nothing_while_loading(self):
        def choose():
            layers = comfy.ops.pick_operations(torch.float16, torch.float32)
            return mm.text_encoder_device().type, mm.unet_dtype(), mm.supports_fp8_compute(), layers

        with loading.loading(FakeCluster({}), torch.bfloat16):
            self.assertEqual(choose(), ("cpu", torch.bfloat16, False, comfy.ops.manual_cast))
        self.assertRaises(LocalOnly, choose)

    def test_constants_are_computed_without_eval(self):
        known = {"2**30 // 4": 1 << 28, "-1 / 4": -0.25, "[1] * 2": [1, 1], "{'a': (1, {not 0})}": {"a": (1, {True})}}
        unknown = dict.fromkeys(("f()", "x + 1", "1 / 0", "1 @ 2", "{**a}", "[]"), literals.UNKNOWN)
        for source, value in {**known, **unknown}.items():
            self.assertEqual(literals.evaluate(ast.parse(source, mode="eval").body), value, source)


class TurnedOff(case.Connected):
    def test_models_are_refused_by_name(self):
        with (
            without("comfy.model_patcher.ModelPatcher._load_list"),
            self.refused("loading models", "_load_list is missing"),
        ):
            self.load()

    def test_hand_written_graphs_run_without_recording(self):
        want = self.sample(self.load())
        with without("comfy.model_management.unet_dtype"):
            self.assertRaisesRegex(NeedsLocalModel, "unet_dtype is missing", loading.loading(self.cluster).__enter__)
            header = {"name": "tiny", "tensors": []}
            with mock.patch("comfyui.split_model.recording.headers.get", return_value=header):
                model = self.load()
            self.assertIn("unet_dtype is missing", model.forms.obstacle)
            self.assertTrue(torch.equal(self.sample(model), want))

    def test_run_on_cluster_is_refused_by_name(self):
        self.enterContext(mock.patch.dict(vars(mm)))
        del mm.current_loaded_models
        with checked(), self.refused("Run on the cluster", "current_loaded_models is missing"):
            run_on_cluster.RunOnCluster().run(model=object())

    def test_a_step_stays_together(self):
        sample = functools.partial(self.sample, self.load(), cfg=2.0, negative=case.server.condition(3, seed=2))
        want = sample()
        with (
            without("comfy.samplers._calc_cond_batch"),
            mock.patch("comfyui.split_model.forwards.runs.Run.notify") as notify,
        ):
            self.assertTrue(torch.equal(sample(), want))
        self.assertIn("stay together because of the changed sampling code", str(notify.call_args_list))

    def test_the_sidebar_names_the_feature(self):
        with (
            without("comfy.utils.tiled_scale_multidim"),
            mock.patch.object(self.cluster.client(), "get", return_value={}),
        ):
            (text,) = sidebar.describe(self.cluster)["turned_off"]
        self.assertRegex(text, "^Sending tiles, batches and lists .* comfy.utils.tiled_scale_multidim is missing")

    def test_the_sidebar_names_it_without_a_cluster(self):
        with (
            without("comfy.utils.tiled_scale_multidim"),
            mock.patch("comfyui.cluster.connection.given", return_value=False),
        ):
            content = sidebar.describe(self.cluster)
        self.assertEqual((content["state"], len(content["turned_off"])), ("no_connection", 1))

    def test_nothing_is_replaced_for_it(self):
        queue, handler = execution.PromptQueue(), context_windows.IndexListContextHandler
        self.enterContext(mock.patch.dict(vars(comfy.utils)))
        for feature, install, owner, name in (
            (Feature.INTERRUPT, interrupt.install, mm, "interrupt_current_processing"),
            (Feature.BORROWING, lambda: host_state.borrower.enable(mock.Mock()), host_state.borrower, "_lenders"),
            (Feature.UNLOAD, lambda: unload.follow_queue(queue, None), queue, "get_flags"),
            (Feature.WINDOWS, windows.install.__wrapped__, handler, "execute"),
            (Feature.LISTS, loops._install.__wrapped__, execution, "get_output_data"),
            (
                Feature.REUSE,
                lambda: self.enterContext(reuse.ModuleCache().attach(mock.Mock())),
                torch.nn.Module,
                "_call_impl",
            ),
        ):
            with self.subTest(feature), turned_off(feature):
                before = getattr(owner, name)
                install()
                self.assertEqual(getattr(owner, name), before)

    def test_the_server_is_left_alone(self):
        server = mock.MagicMock()
        with self.assertNoLogs("distorch"):
            with turned_off(Feature.LOOKAHEAD), turned_off(Feature.INPUT_COPIES):
                Installation().install(server, server.create_hooks)
                input_copies.install(server)
        self.assertEqual(server.mock_calls, [])

    def test_pytorchs_slower_paths_are_used(self):
        with turned_off(Feature.DIRTY_FLAGS), turned_off(Feature.FAST_DISPATCH):
            self.assertFalse(dirty_flags._is_supported.__wrapped__())
            self.assertTrue(recorder.Recorder._should_skip_dynamo())


class Tiles(unittest.TestCase):
    setUp, load = test_deferred_parts.Parts.setUp, test_deferred_parts.Parts.load

    def test_they_are_sent_one_by_one(self):
        with without("comfy.utils.tiled_scale_multidim"):
            test_deferred_parts.Parts.assert_like_local(self, lambda vae: [vae.decode_tiled_(torch.ones(1, 3, 22))])
        self.assertLessEqual(max(self.cluster.in_flight, default=1), 1)
