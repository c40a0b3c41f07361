# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Fails if a released route, JSON field or setting of the pack disappears.

testdata/released has the new names of each release. At a release, add its file with DISTORCH_RECORD_NAMES=COMMIT.
A field counts only if one of the answers here has it. The field view of the tab is not a promise.
"""

import asyncio
import json
import os
import pathlib
import re
import types
from unittest import mock

import sources
import tab_scenes
from aiohttp import web
from rig.scene import Scene
from rig.workflows import MODEL, make_prompt

from comfyui.checks import workflow_routes
from comfyui.setup import route_table
from comfyui.sidebar import page, sidebar

RECORDS = pathlib.Path(__file__).parents[1] / "testdata" / "released"
WEB = pathlib.Path(__file__).parents[2] / "web"
# The keys of these objects are data, such as the names of GPUs.
MAPS = ("activities", "shares", "samplers", "states")
# The inner fields of these are ComfyUI's or the coordinator's, or may change.
OPAQUE = ("view", "machines", "models", "prompt", "flags")
# These are documented breaks, and the changelog gives their upgrade steps.
WITHDRAWN = {"field GET /distorch/sidebar lookahead.route.is_offered", "setting distorch.routeOfferDismissed"}


def list_fields(value, path=()):
    """Yields the paths of all fields, such as "lookahead.gpus.key". A list adds nothing to a path."""
    if isinstance(value, (list, tuple)):
        for element in value:
            yield from list_fields(element, path)
    elif isinstance(value, dict) and not (path and path[-1] in OPAQUE):
        for key, inner in value.items():
            inner_path = (*path, "*" if path and path[-1] in MAPS else key)
            yield ".".join(inner_path)
            yield from list_fields(inner, inner_path)


def list_settings():
    """Yields the settings that the page declares, and each name of that form in the Python source."""
    script = "\n".join(path.read_text(encoding="utf-8") for path in sorted(WEB.glob("*.js")))
    constants = dict(re.findall(r'const (\w+) = "(distorch\.\w+)"', script))
    python = "\n".join(sources.read_files().values())
    for block in re.findall(r"(?ms)^(\s+)settings: \[$(.*?)^\1\]", script):
        for declared in re.findall(r'\bid: "?([\w.]+)', block[1]):
            name = constants.get(declared, declared)
            yield f"setting {name}"
            if f'"{name}"' in python:
                yield f"setting {name} in Python"


def read_tab_states():
    """Returns the answers of GET /distorch/sidebar and GET /distorch/workflow-check in each state of the tab."""
    answers = []
    describe = sidebar.describe

    def describe_and_keep(cluster):
        answers.append(("GET /distorch/sidebar", content := describe(cluster)))
        answers.append(("GET /distorch/workflow-check", tab_scenes.checks_state.results.latest))
        return content

    with mock.patch.object(sidebar, "describe", describe_and_keep):
        for name in tab_scenes.STATES:
            tab_scenes.play(name)
    return answers


def read_check_plan():
    """Returns the answer of a route for which the double of ComfyUI lacks the nodes."""
    server = types.SimpleNamespace(routes=web.RouteTableDef())
    workflow_routes.serve(server, mock.Mock(**{"read_household.return_value.others": ["attic"]}))
    request = web.Request(b'{"prompt": {}}', {}, {}, "127.0.0.1")
    with (
        mock.patch("execution.validate_prompt", mock.AsyncMock(return_value=(True, None, [], {}))),
        mock.patch.object(workflow_routes.settings, "has_cache"),
        mock.patch.object(workflow_routes, "plan_check", return_value=mock.Mock(list_unknown_classes=list)),
    ):
        answer = asyncio.run(server.routes.handlers["POST", "/distorch/workflow-check/plan"](request))
    return "POST /distorch/workflow-check/plan", json.loads(answer.body)


def read_connection():
    with mock.patch.multiple(page, Client=mock.DEFAULT, connection=mock.DEFAULT, endpoint_state=mock.DEFAULT):
        return "POST /distorch/connection", page.connect("a line")


class ReleasedNames(Scene):
    maxDiff = None

    def read_answers(self):
        """Returns the answers of a running ComfyUI after a queue. The requests have their released fields."""
        served = self.rig.run_queue([make_prompt(), make_prompt()])[1]
        requests = (
            ("GET /distorch/clusters", None),
            (f"GET /distorch/comparison?model={MODEL}", None),
            ("GET /distorch/owner", None),
            ("GET /distorch/report", None),
            ("GET /distorch/setup", None),
            ("GET /distorch/sidebar", None),
            ("POST /distorch/next", {"prompt": None, "extra_data": {}}),
            ("POST /distorch/queueing", {"count": 1}),
            ("POST /distorch/unload", {}),
        )
        answers = [(name.partition("?")[0], self.comfyui.request(name.split()[1], body)) for name, body in requests]
        return [*answers, ("GET /history", {"distorch": served.history["distorch"]})]

    def test_no_released_name_has_disappeared(self):
        names = {*list_settings(), *(f"route {name}" for name in route_table.ROUTES)}
        for route, answer in (*self.read_answers(), *read_tab_states(), read_check_plan(), read_connection()):
            names.update(f"field {route} {field}" for field in list_fields(answer))
        released = {line for path in RECORDS.glob("*.txt") for line in path.read_text(encoding="utf-8").splitlines()}
        if release := os.environ.get("DISTORCH_RECORD_NAMES"):
            with open(RECORDS / f"{release}.txt", "x", encoding="utf-8") as file:  # A record never changes.
                file.writelines(f"{name}\n" for name in sorted(names - released))
        self.assertTrue(released or release, f"{RECORDS} has no record")
        missing = released - names - WITHDRAWN
        self.assertEqual(sorted(missing), [], "restore these names, and add their successors beside them")
