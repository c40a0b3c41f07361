# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Downloads tensors of the cluster's files."""

from __future__ import annotations

import contextlib
import functools
import math
import urllib.parse
from typing import Any

import torch

from ... import wire
from ...errors import ClusterError
from ..client import PATIENCE_SECONDS, Call, Client
from . import state as endpoint_state
from .meter import Meter, run_interruptibly

RANGE_BYTES = 32 << 20  # of one request: the coordinator's limit, and a whole number of any format's blocks
RANGE_SECONDS = 120.0


def read_tensor(client: Client, file_id: str, entry: dict[str, Any], meter: Meter | None = None) -> torch.Tensor:
    """Returns the values of an entry of a file's header, on the CPU. It raises ComfyUI's interrupt.

    An agent dequantises a quantised tensor to float32. meter counts the bytes of the result.
    """
    sent, count = wire.DTYPES.get(entry["dtype"], torch.float32), math.prod(entry["shape"])
    out = torch.empty(entry["shape"], dtype=sent, device="cpu")
    query: dict[str, Any] = {"id": file_id, "name": entry["name"]}
    if entry["dtype"] not in wire.DTYPES:
        query["dtype"] = "F32"
    step = RANGE_BYTES // sent.itemsize
    with contextlib.nullcontext(meter) if meter else Meter(f"downloading {entry['name']}", out.nbytes) as progress:
        for first in range(0, count, step):
            part = out.view(-1)[first : first + step]
            if count > step:
                query.update(first=first, count=len(part))
            data = run_interruptibly(functools.partial(_get_range, client, query))
            if len(data) != len(part) * sent.itemsize:
                raise ClusterError(
                    f"the cluster sent {len(data)} bytes for {len(part)} elements of {entry['name']}; "
                    "install this node pack's version of distorch on every PC",
                    "internal",
                )
            part.copy_(torch.frombuffer(data, dtype=sent))
            progress.add(part.nbytes)
    return out


def _get_range(client: Client, query: dict[str, Any], call: Call) -> Any:
    route = "/v1/files/tensor?" + urllib.parse.urlencode(query)
    try:
        return endpoint_state.waiter.retry(
            lambda: client.call("GET", route, timeout=RANGE_SECONDS, patience=PATIENCE_SECONDS, call=call),
            lambda: client,
            call,
        )
    except ClusterError as e:
        if e.code == "bad_request" and query.keys() & {"dtype", "count"}:
            advice = "Large and quantised tensors need this node pack's version of distorch on every PC"
            raise ClusterError(f"{e}. {advice}", e.code, e.details) from None
        raise
