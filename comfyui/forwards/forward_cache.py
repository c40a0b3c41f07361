# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The place where sampling ahead sees each forward.

A forward is a pure function, so its request's digest names its answer.

In a child process the handler names each request. In ComfyUI it looks for the answer before the request is sent.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Protocol

import torch

from .. import wire

if TYPE_CHECKING:
    from ..remote import Request

Send = Callable[[], list[torch.Tensor]]


class Handler(Protocol):
    @property
    def is_replaying(self) -> bool:
        """Whether answers are expected to be there, so that predicting the next forward would only cost time."""

    def run(self, request: Request, send: Send) -> list[torch.Tensor]:
        """Returns the outputs of a request. send gets them from the cluster. Several threads call it."""


class ForwardCache:
    """Passes each forward to the handler, if there is one."""

    def __init__(self) -> None:
        self.handler: Handler | None = None  # of the running prompt

    def run(self, request: Request, send: Send) -> list[torch.Tensor]:
        current = self.handler
        return send() if current is None else current.run(request, send)

    def is_replaying(self) -> bool:
        current = self.handler
        return current is not None and current.is_replaying


def digest(fields: list[Any], tensors: dict[str, torch.Tensor]) -> str:
    """Returns the SHA-256 of JSON values and of tensors with their names, dtypes and shapes."""
    header, _ = wire.encode_header(tensors, {"fields": json.dumps(fields, sort_keys=True)})
    sha256 = hashlib.sha256(header)
    for chunk in wire.iterate_data(tensors):
        sha256.update(chunk)
    return sha256.hexdigest()
