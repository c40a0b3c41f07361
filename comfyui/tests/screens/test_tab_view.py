# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The view of the sidebar tab in each state of tab_scenes.py. real/tab_states.py draws the same views."""

import functools
import pathlib
import re
import unittest
import urllib.parse
from unittest import mock

import tab_scenes

from comfyui.checks import workflow_verdict
from comfyui.checks.workflow_measures import Times
from comfyui.checks.workflow_results import Row
from comfyui.sidebar import view
from comfyui.workers.planning import catalog, list_file

FIX = "Try again, How to fix it"
# Each state has the code of every row, followed by the row's unfolded buttons. ComfyUI's own GPU is the first.
ROWS = {
    "no-other-gpu": ["idle"],
    "just-paired": ["idle", "test", "measuring"],
    "ready": ["idle", "ready: Run on attic", "ready: Run on loft"],
    "past-prompts": ["idle", "ready: Run on attic", "ready: Run on loft"],
    "queue": ["current", "queued", "queued"],
    "queue-on-four-gpus": ["current", "queued", "queued", "queued"],
    "short-queue": ["current", "queued", "unneeded"],
    "finished-early": ["current", "finished", "unneeded"],
    "copying": ["current", "copying", "loading"],
    "warming-up": ["idle", "warm_up", "ready: Run on loft"],
    "preparing-next": ["idle", "next", "ready: Run on loft"],
    "next-is-ready": ["idle", "prepared", "ready: Run on loft"],
    "on-chosen-gpu": ["waiting", "current", "ready: Run on loft"],
    "together-starting": ["invited", "invited", "invited"],
    "together": ["together", "together", "untested"],
    "together-untested": ["idle", "untested"],
    "frozen-worker": ["waiting", f"failed: {FIX}", "ready: Run on loft"],
    "frozen-agent": ["waiting", "unresponsive: How to fix it", "ready: Run on loft"],
    "switch-off": ["idle", "switch_off: Turn on", "switch_off: Turn on"],
    "distorch-loaders": ["current", "switch_off: Turn on", "switch_off: Turn on"],
    "no-worker": ["idle", "no_worker: Run on attic"],
    "gpu-off": ["idle", "ready: Run on attic", "off: Turn on"],
    "gpu-left-out": ["idle", "left_out", "off: Turn on"],
    "setting-off": ["idle", "setting_off: Turn on", "setting_off: Turn on"],
    "route-here": ["current", "route_here: Choose Automatic", "route_here: Choose Automatic"],
    "paused": ["idle", "paused", "paused_automatically"],
    "not-connected": ["idle", "ready: Run on attic", "missing"],
    "other-version": ["idle", "other_protocol: How to fix it", "ready: Run on loft"],
    "unreachable": ["idle", "unreachable: How to fix it", "ready: Run on loft"],
    "gpu-full": ["idle", "full: How to fix it", "ready: Run on loft"],
    "copy-failed": ["idle", f"failed: {FIX}", "ready: Run on loft"],
    "job-failed": ["idle", f"failed: {FIX}", "ready: Run on loft"],
    "helper-crashed": ["idle", "blocked", "blocked"],
    "check-failed": ["idle", "excluded: Check again, Use it anyway", "ready: Run on loft"],
    "checking": ["idle", "ready: Run on attic", "ready: Run on loft"],
    "made-slower": ["idle", *["returned: Try my other GPUs again"] * 2],
    "notices": ["idle", "ready: Run on attic", "ready: Run on loft"],
    "pack-question": ["idle", "ready: Run on attic", "ready: Run on loft"],
    "prompt-waits": ["idle", "ready: Run on attic", "missing"],
    "no-cache": ["idle", "blocked", "blocked"],
    "cluster-error": [],
    "no-connection": [],
    "eight-gpus": ["current", *["queued"] * 6, "unneeded", "unneeded"],
    "long-texts": ["idle", f"failed: {FIX}", "ready"],
}
JARGON = re.compile(  # "Allow ComfyUI jobs" is the label of a button.
    r"cluster|sampl\w+ ahead|(?<!Allow ComfyUI )\bjobs?\b|deployment|infeasible|recorded graph|agent|coordinator|rounds"
)


@functools.cache
def read_view(name):
    return tab_scenes.play(name)["view"]


def summarise(row):
    labels = ", ".join(button["label"] for button in row["status"]["buttons"] if "<" not in button["label"])
    return ": ".join(filter(None, (row["status"]["code"], labels)))


def list_unfolded_texts(value):
    if isinstance(value, dict):
        unfolded = (item for key, item in value.items() if key not in ("details", "folds", "folded_buttons"))
        return list_unfolded_texts(list(unfolded))
    if isinstance(value, list):
        return [text for item in value for text in list_unfolded_texts(item)]
    return [value] if isinstance(value, str) else []


class States(unittest.TestCase):
    maxDiff = None

    def test_each_row_has_its_status_and_buttons(self):
        self.assertEqual({name: list(map(summarise, read_view(name)["rows"])) for name in tab_scenes.STATES}, ROWS)

    def test_the_icon_counts_working_gpus_and_marks_alerts(self):
        for name, text, tone in (
            ("ready", "", "idle"),
            ("no-connection", "", "idle"),
            ("paused", "", "idle"),
            ("not-connected", "", "idle"),
            ("queue", "3", "busy"),
            ("on-chosen-gpu", "1", "busy"),
            ("together", "2", "busy"),
            ("prompt-waits", "!", "warning"),
            ("cluster-error", "!", "warning"),
            ("job-failed", "!", "fault"),
            ("helper-crashed", "!", "fault"),
            ("frozen-worker", "!", "fault"),
        ):
            icon = read_view(name)["icon"]
            self.assertEqual((icon["text"], icon["tone"]), (text, tone), name)

    def test_a_past_prompt_has_its_time_its_file_and_its_gpus(self):
        (fold,) = (fold for fold in read_view("past-prompts")["folds"] if fold["key"] == "records")
        shared, odd, cancelled, video, _ = fold["prompts"]
        fields = ("unix_time", "title", "more_files", "gpus", "duration")
        expected = [1.8e9 + 120, "ComfyUI_00013_.png", "+1", "On this GPU and attic", "36 s"]
        self.assertEqual([shared[field] for field in fields], expected)
        self.assertEqual((cancelled["title"], cancelled["gpus"]), ("Not finished", "On attic"))
        self.assertEqual((video["title"], video["thumbnail"]), ("clip_00001_.mp4", ""))
        query = {"filename": [odd["title"]], "subfolder": ["a/b"], "type": ["output"]}
        self.assertEqual(urllib.parse.parse_qs(odd["thumbnail"].removeprefix("/view?")), query)

    def test_a_frozen_process_is_named(self):
        for name, text in (
            ("frozen-worker", "attic has stopped making progress."),
            ("frozen-agent", "distorch on attic does not answer."),
        ):
            self.assertEqual(read_view(name)["rows"][1]["status"]["text"], text)

    def test_a_gpu_without_a_worker_names_the_fix_and_awaits_no_test(self):
        parts = tab_scenes.play("no-worker")
        self.assertIn('Press "Install ComfyUI" and "Allow ComfyUI jobs"', parts["view"]["rows"][1]["status"]["hint"])
        self.assertEqual((parts["screen"]["state"], parts["screen"]["title"]), ("ready", "Your PCs are paired"))

    def test_work_has_a_bar_with_the_remaining_time(self):
        for name, index, fraction, label, time_left in (
            ("queue", 0, 0.75, "step 3 of 4", "9 s left"),
            ("queue", 1, 0.75, "step 3 of 4", "9 s left"),
            ("copying", 1, 51 / 119, "5.1 of 11.9 GB", "2 min left"),
            ("copying", 2, None, "", ""),
        ):
            bar = read_view(name)["rows"][index]["status"]["bar"]
            self.assertEqual((bar["fraction"], bar["label"], bar["value"]), (fraction, label, time_left), name)

    def test_unfolded_texts_are_short_and_have_no_jargon(self):
        for name in tab_scenes.STATES.keys() - {"cluster-error"}:
            for text in list_unfolded_texts(read_view(name)):
                self.assertLessEqual(len(text), 300, name)
                self.assertNotRegex(text, JARGON, name)

    def test_an_error_is_one_sentence_with_folded_details(self):
        status = read_view("copy-failed")["rows"][1]["status"]
        self.assertEqual(status["text"], "attic could not copy the model.")
        self.assertIn("no space left on device", status["details"])
        self.assertIn(tab_scenes.LONG_ERROR, read_view("long-texts")["rows"][1]["status"]["details"])

    def test_a_problem_of_all_gpus_is_shown_once(self):
        for name, title in (
            ("helper-crashed", "distorch's child process on this PC has crashed or hangs."),
            ("no-cache", "This ComfyUI cannot use other GPUs."),
            ("prompt-waits", "The running prompt waits."),
        ):
            self.assertEqual([alert["title"] for alert in read_view(name)["alerts"]], [title])
        self.assertEqual(read_view("job-failed")["alerts"], [])

    def test_both_times_of_the_route_are_shown_before_run(self):
        self.assertEqual(
            read_view("ready")["route"]["comparison"], ["On this GPU: 36 s, measured", "On attic: 36 s, measured"]
        )
        self.assertEqual(read_view("queue")["route"]["comparison"], [])

    def test_gain(self):
        for name, headline, text in (
            (
                "ready",
                "2.1 times as fast as ComfyUI alone",
                "8 prompts took 74 s: 4 on this GPU, 3 on attic, 1 on loft.",
            ),
            ("made-slower", "1.3 times as long as ComfyUI alone", "4 prompts took 61 s: 3 on this GPU, 1 on attic."),
            ("notices", "8 prompts took 74 s", "8 on this GPU. No comparison with ComfyUI alone."),
        ):
            gain = read_view(name)["gain"]
            self.assertEqual((gain["headline"], gain["text"]), (headline, text))

    def test_notices_are_folded_with_warnings_first(self):
        self.assertNotIn("notices", [fold["key"] for fold in read_view("ready")["folds"]])
        self.assertEqual(
            [item["title"] for item in read_view("notices")["folds"][0]["items"]],
            [
                "attic has a slow link to den (94 Mbit/s).",
                'These lines of distorch-lookahead.txt match no node or pack: "mypromptstyler", comfyui-gguf/',
                "den changed its address.",
                "These packs run only in ComfyUI: some-pack.",
            ],
        )

    def test_the_page_knows_every_action(self):
        source = (pathlib.Path(view.__file__).parents[1] / "web" / "sidebar_actions.js").read_text(encoding="utf-8")
        handled = re.findall(r"(?m)^  (\w+): ", source.partition("export const ACTIONS")[2])
        self.assertEqual({*handled, view.Action.SHOW_DETAILS.value}, {action.value for action in view.Action})


class ListFile(unittest.TestCase):
    def test_entries_that_match_nothing(self):
        self.enterContext(mock.patch.dict(list_file.nodes.NODE_CLASS_MAPPINGS, MyStyler=ListFile))
        self.enterContext(mock.patch.object(catalog, "list_packs", lambda: ["/custom_nodes/ComfyUI-GGUF"]))
        listed = frozenset({"mystyler", "comfyui-gguf", '"mystyler"', "comfyui-gguf/"})
        self.assertEqual(list_file.list_unknown_entries(listed), ['"mystyler"', "comfyui-gguf/"])


class Verdicts(unittest.TestCase):
    def test_sentences(self):
        def make_row(seconds, visibility="not_visible", name="attic"):
            return Row(name, Times(5, seconds, 0), visibility=visibility)

        same = "Passed: you get the same image on attic"
        for rows, text in (
            ([make_row(12)], f"{same}, and a queue can be up to 1.8 times as fast."),
            (
                [make_row(10), make_row(6, name=workflow_verdict.SHARED)],
                f"{same}, and a queue can be up to 2.0 times as fast.",
            ),
            (
                [make_row(200, "slightly_visible")],
                "Passed: you get nearly the same image on attic, but a queue gains little.",
            ),
            ([make_row(10, "clearly_visible")], "The image of attic differs clearly, so compare it yourself."),
            ([make_row(10), Row("loft", problem="no kernel")], "loft could not run this workflow."),
            ([], "The check did not finish."),
        ):
            verdict = workflow_verdict.judge([Row(workflow_verdict.LOCAL, Times(0, 10, 0)), *rows], "")
            self.assertEqual(verdict, (text.startswith("Passed"), text))
