# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Adds the checks to sampling ahead. Its imports are late, because they need names that an old ComfyUI lacks."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any

from . import state as checks_state

if TYPE_CHECKING:
    from ..executor.hooks import Hooks


def create_hooks(server: Any) -> Hooks:
    from ..executor.driver.dispatcher import Dispatcher
    from ..executor.hooks import Hooks
    from . import status, workflow_routes
    from .automatic import Checker
    from .observer import Observer
    from .workflow_turn import CheckTurn

    checker = Checker()
    dispatcher = Dispatcher(server.prompt_queue, checker)

    def act(name: str, action: str) -> bool:
        is_offered = checker.act(name, action)
        dispatcher.poller.wake()
        return is_offered

    status.serve(server, act)
    workflow_routes.serve(server, dispatcher)
    observer = Observer(checker.histories, lambda name: dispatcher.find_catalog().classify(name))
    return Hooks(server, dispatcher, observer, functools.partial(CheckTurn, checks_state.results.publish))
