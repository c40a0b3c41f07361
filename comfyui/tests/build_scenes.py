# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The tab's states around the build of a clone's program. tab_scenes.py prints them with the others."""

import pathlib

from comfyui.setup.building import failures, offer, pins
from comfyui.setup.building.offer import Needs, Status
from comfyui.setup.building.progress import Progress, Step

CLONE = pathlib.PureWindowsPath(r"D:\我的 AI\ComfyUI_windows_portable\ComfyUI\custom_nodes\distorch")
OUTDATED = "The distorch program is outdated: it is version 0.2.0+7622bbe2c9f3, and the clone is at 08a08024d1c2."
TOO_OLD = rf"This node pack needs distorch 0.3.0 or newer, but {CLONE}\bin\distorch.exe is version 0.2.0."


def list_scenes(others):
    """others are the scenes of tab_scenes.py, whose views are drawn below these screens."""
    pinned = pins.read(pathlib.Path(__file__).parents[2], "windows-amd64")
    first, later = (offer.list_costs(Needs(pinned, has_built, has_built)) for has_built in (False, True))
    compiling = Status(Progress(Step.COMPILE, 412, 930))
    no_network = failures.explain_unreachable("proxy.golang.org", "[Errno 11001] getaddrinfo failed")
    unpaired = {
        "offer": offer.describe_setup(Status(), first),
        "downloading": offer.describe_setup(Status(Progress(Step.DOWNLOAD, 31_000_000, 76_000_000)), first),
        "compiling": offer.describe_setup(compiling, first),
        "no-network": offer.describe_setup(Status(failure=no_network), first),
        "full-disk": offer.describe_setup(Status(failure=failures.explain_full_disk(CLONE)), first),
        "too-old": offer.describe_required_update(Status(), later, TOO_OLD),
    }
    updates = {"outdated": Status(), "updating": compiling, "update-failed": Status(failure=no_network)}
    scenes = {
        name: {"view": others["no-connection"]["view"], "screen": screen, "connected": False}
        for name, screen in unpaired.items()
    }
    for name, status in updates.items():
        screen = offer.add_update(others["ready"]["screen"], status, later, OUTDATED)
        scenes[name] = {**others["ready"], "screen": screen}
    return {f"setup-build-{name}": scene for name, scene in scenes.items()}
