# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Compares random prompts that another PC's agent computes as a split model with ComfyUI alone.

`make test-comfyui` runs a few seeds as the check ServedPrompts. For more, run this file with ComfyUI's Python:
served_seeds.py --comfyui DIR --distorch FILE --seeds 1-300

With --suite node-outputs, it compares sequences of edited prompts on a second GPU, as the check NodeOutputs does.
--suite guest has a guest child compute prompts on the CPU, as the check GuestPrompts does.
--suite real-packs runs the workflows of the third-party packs in the folder --packs.
--suite guest-packs has another PC's guest compute those workflows.
--suite essentials runs the switch's part of make test-comfyui-update.
--suite devices runs workflows that choose the second GPU for a VAE or an encoder, as the check ChosenDevices does.
--suite shared-steps compares prompts whose steps two GPUs share, as the check SharedSteps does.
  With --packs, it has detailers, tiles, pipes and adapters of the third-party packs in that folder.
--suite laptop runs workflows whose files only another PC has, as the check LaptopWithGuest does.
--suite laptop-packs repeats that with rgthree-comfy from the folder --packs, and adds its LoRA loaders.
--suite pickle-packs has a guest load the pickle of Frame-Interpolation, from the folder --packs, from its own PC.
--suite versions has a PC with the release in --other-comfyui prove itself, and then serve.
--suite wine-guest needs Wine, so `make test-windows WINDOWS_TESTS=guest` runs it.
--suite wine-packs is guest-packs with a guest under Wine. `make test-windows WINDOWS_TESTS=packs PACKS=DIR` runs it.
"""

import argparse
import pathlib
import signal
import sys
import tempfile
import unittest

from node_outputs.checks import NodeOutputs
from node_outputs.chosen_devices import ChosenDevices
from node_outputs.essentials import Essentials
from node_outputs.real_packs import RealPacks
from node_outputs.shared_steps import SharedSteps, SharedStepsWithPacks
from served.checks import DEFAULT_SEEDS, ServedPrompts, parse_seeds
from served.guests import GuestPrompts
from served.wine_guest import WineGuest
from two_pcs.laptop import LaptopWithGuest, LaptopWithPacks
from two_pcs.own_models import OwnModels
from two_pcs.real_packs import GuestWithPacks, WineGuestWithPacks
from two_pcs.versions import OtherRelease

SUITES = {
    "served": ServedPrompts,
    "guest": GuestPrompts,
    "node-outputs": NodeOutputs,
    "real-packs": RealPacks,
    "guest-packs": GuestWithPacks,
    "essentials": Essentials,
    "devices": ChosenDevices,
    "shared-steps": SharedSteps,
    "laptop": LaptopWithGuest,
    "laptop-packs": LaptopWithPacks,
    "pickle-packs": OwnModels,
    "versions": OtherRelease,
    "wine-guest": WineGuest,
    "wine-packs": WineGuestWithPacks,
}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--comfyui", type=resolve, required=True, help="a checkout of ComfyUI; it is only read")
    parser.add_argument("--distorch", type=resolve, required=True, help="the binary")
    parser.add_argument("--seeds", type=parse_seeds, default=DEFAULT_SEEDS, help="such as 1-300 or 4,7-9")
    parser.add_argument("--keep", type=resolve, help="a new folder for state and logs (default: a temporary one)")
    parser.add_argument("--suite", choices=SUITES, default="served")
    parser.add_argument("--packs", type=resolve, help="a folder with the checkouts of third-party node packs")
    parser.add_argument("--other-comfyui", type=resolve, help="the checkout of the second PC in two suites")
    parser.add_argument("only", nargs="*", help="parts of the names of checks (default: test_seeds, or else all)")
    options = parser.parse_args()
    case = SUITES[options.suite]
    case = SharedStepsWithPacks if case is SharedSteps and options.packs else case
    case.options = options
    options.only = options.only or ["test_seeds" if hasattr(case, "test_seeds") else "test"]
    needs_packs = options.suite.endswith("-packs") or case is SharedStepsWithPacks
    if needs_packs and not options.packs:
        parser.error(f"the suite {options.suite} needs --packs")
    if options.packs and not needs_packs:
        parser.error(f"the suite {options.suite} loads no packs: omit --packs, or choose a suite that ends in -packs")
    if case is OtherRelease and not options.other_comfyui:
        parser.error("the suite versions needs --other-comfyui")
    names = unittest.defaultTestLoader.getTestCaseNames(case)
    chosen = [name for name in names if any(part in name for part in options.only)]
    if not chosen:
        parser.error(f"no check is called {' or '.join(options.only)}")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    sys.stdout.reconfigure(line_buffering=True)
    with tempfile.TemporaryDirectory(prefix="distorch-served-") as temporary:
        options.folder = options.keep or pathlib.Path(temporary)
        options.folder.mkdir(parents=True, exist_ok=True)
        try:
            suite = unittest.TestSuite(map(case, chosen))
            result = unittest.TextTestRunner(sys.stdout, verbosity=2).run(suite)
        finally:
            case.doClassCleanups()  # unittest skips them after an interrupt.
    return 0 if result.wasSuccessful() else 1


def resolve(path):
    return pathlib.Path(path).resolve()


if __name__ == "__main__":
    sys.exit(main())
