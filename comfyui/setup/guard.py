# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Restricts a route to ComfyUI's own page in a browser on ComfyUI's own PC, because that page has no login."""

from __future__ import annotations

import functools
import ipaddress
import re
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

Handler = Callable[[Any], Awaitable[Any]]

HOST = re.compile(r"(?:\[([0-9a-f:.]+)\]|([0-9a-z.]+))(?::[0-9]+)?")
PROXY_HEADER = re.compile(r"via|(x-)?(original-)?forwarded(-.*)?|.*-(real|client|connecting)-ip|tailscale-.*")
FIX = "Open ComfyUI in a browser on its own PC, at 127.0.0.1."


def find_refusal(peer: str | None, headers: Mapping[str, str]) -> str:
    """Returns why a request is refused, or "". peer is the IP address of the connection's other end.

    A request without Origin and Sec-Fetch-Site is allowed. It is from a program on this PC, or a GET that another
    site cannot read, so routes that change something must use POST.
    """
    lower = {name.lower(): value.lower() for name, value in headers.items()}
    host = lower.get("host", "")
    if not _is_loopback(peer or ""):
        return f"This is not possible from another PC, because ComfyUI has no login. {FIX}"
    if any(PROXY_HEADER.fullmatch(name) for name in lower):
        return f"This is not possible through a proxy or a tunnel, because ComfyUI has no login. {FIX}"
    match = HOST.fullmatch(host)
    if not (match and (match[2] == "localhost" or _is_loopback(match[1] or match[2]))):  # prevents DNS rebinding
        return f"This is not possible under this host name, because ComfyUI has no login. {FIX}"
    is_own_origin = lower.get("origin") in (None, f"http://{host}", f"https://{host}")
    if not is_own_origin or lower.get("sec-fetch-site") not in (None, "same-origin", "none"):
        return f"This is not possible from another website. {FIX}"
    return ""


def local_only(handler: Handler) -> Handler:
    """Decorates an aiohttp handler. A refused request gets status 403, with the reason as plain text."""

    @functools.wraps(handler)
    async def guarded(request: Any) -> Any:
        from aiohttp import web

        if refusal := find_refusal(request.remote, request.headers):
            return web.Response(status=403, text=refusal)
        return await handler(request)

    return guarded


def _is_loopback(text: str) -> bool:
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        return False
    return (getattr(address, "ipv4_mapped", None) or address).is_loopback
