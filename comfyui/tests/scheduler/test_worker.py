# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The transition table of a GPU's worker."""

import itertools
import unittest

from comfyui.scheduler.workers.worker import IllegalTransition, Stage, Trigger, Worker

# By stage: the triggers that lead a new worker there, and the stage after each legal trigger.
ROWS = {
    "AGENT": ("", {"CLAIM": "VACANT"}),
    "VACANT": ("CLAIM", {"TAKE": "DIRECT", "EVICT": "AGENT"}),
    "DIRECT": ("CLAIM TAKE", {"END": "VACANT"}),
}


def make_worker(stage):
    worker = Worker("attic")
    for name in ROWS[stage.name][0].split():
        worker.apply(Trigger[name])
    return worker


def list_pairs(is_legal):
    pairs = itertools.product(Stage, Trigger)
    return [(stage, trigger) for stage, trigger in pairs if (trigger.name in ROWS[stage.name][1]) == is_legal]


class Transitions(unittest.TestCase):
    def test_each_row_leads_to_its_stage(self):
        for stage, trigger in list_pairs(is_legal=True):
            with self.subTest(stage=stage.name, trigger=trigger.name):
                worker = make_worker(stage)
                self.assertIs(worker.stage, stage)
                worker.apply(trigger)
                self.assertEqual(worker.stage.name, ROWS[stage.name][1][trigger.name])

    def test_any_other_transition_is_rejected_and_changes_nothing(self):
        for stage, trigger in list_pairs(is_legal=False):
            with self.subTest(stage=stage.name, trigger=trigger.name):
                worker = make_worker(stage)
                with self.assertRaisesRegex(IllegalTransition, f"attic .* {trigger.name} from {stage.name}"):
                    worker.apply(trigger)
                self.assertIs(worker.stage, stage)

    def test_only_a_transition_changes_the_stage(self):
        with self.assertRaises(AttributeError):
            Worker("attic").stage = Stage.DIRECT

    def test_a_child_is_forgotten_only_at_its_end(self):
        for stage, trigger in list_pairs(is_legal=True):
            worker = make_worker(stage)
            had_child = worker.has_child
            worker.apply(trigger)
            self.assertEqual(had_child and not worker.has_child, trigger is Trigger.END, (stage, trigger))
