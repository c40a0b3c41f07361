# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The causes that the pack reports to the farm, and those that it reads from coordinators.

The tests of coordinator/comfy/pool make their decisions from the same testdata/causes.json.
"""

import json
import os
import pathlib
import threading
import unittest
from unittest import mock

import server
import torch
from case import Connected

from comfyui import errors, wire
from comfyui.cluster import client, cluster
from comfyui.nodes import nodes
from comfyui.split_model import inside, recording

CAUSES = json.loads((pathlib.Path(__file__).parents[1] / "testdata" / "causes.json").read_text())


class Exceptions(Connected):
    def check(self, cause, function, *args):
        with self.assertRaises(RuntimeError) as raised:
            function(*args)
        kind = type(raised.exception)
        self.assertEqual((kind.__module__, kind.__qualname__), ("builtins", CAUSES["exceptions"][cause]))

    def test_refusals(self):
        @errors.shown
        def refuse_recording():
            raise recording.Refused("an operation")

        self.check("refused", self.load().deepclone_multigpu)
        self.check("refused", inside.weight((2,), torch.float32).sum().item)
        self.check("refused", refuse_recording)

    def test_revoked_token(self):
        model = self.load()
        self.connect(self.server.line(token="revoked"))
        self.check("refused line", self.load)
        with mock.patch.object(
            server.Handler, "forward", lambda handler, _: handler.fail(401, "unauthenticated", "other words")
        ):
            self.connect(self.server.line())
            self.check("refused line", self.sample, model)

    def test_failed_steps(self):
        for cause, step, details in (
            ("first step", 0, None),
            ("first step without memory", 0, {"feasible": False}),
            ("later step", 1, None),
        ):

            def forward(handler, body, step=step, details=details, answer=server.Handler.forward):
                if int(wire.unpack(bytearray(body))[1]["step"]) == step:
                    return handler.fail(403, "forbidden", "other words", details)
                return answer(handler, body)

            with self.subTest(cause), mock.patch.object(server.Handler, "forward", forward):
                self.check(cause, self.sample, self.load())


class Menus(Connected):
    def check(self, cause):
        names, options = nodes.loader_choice()
        del options["tooltip"]
        self.assertEqual(options.pop("distorch_local_models", []), [cluster.DEMO] if cause == "no line" else [])
        self.assertEqual((names, options), ([cluster.NOTHING], CAUSES["menus"][cause]))

    def test_connected(self):
        self.cluster._fetch()
        self.assertEqual(list(nodes.loader_choice()[1]), ["tooltip"])

    def test_no_line(self):
        del os.environ["DISTORCH_CONNECTION"]
        self.cluster._fetch()
        self.check("no line")

    def test_refused_line(self):
        self.connect(self.server.line(token="revoked"))
        self.cluster._fetch()
        self.check("refused line")

    def test_cluster_down(self):
        with mock.patch.object(client.Client, "get", side_effect=client._unreachable([], "a file")):
            self.cluster._fetch()
        self.check("cluster down")

    def test_no_answer_yet(self):
        with mock.patch.object(threading.Thread, "start"), mock.patch.object(threading.Thread, "join"):
            self.check("no answer yet")


class Coordinators(unittest.TestCase):
    def error(self, status, code, message, **details):
        return client._error(
            status, json.dumps({"error": {"code": code, "message": message, "details": details}}).encode(), ""
        )
