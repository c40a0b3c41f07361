# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Samples each diffusion class of ComfyUI whole, and divided by tokens between two processes.

A WAN also runs with each kind of quantised weights.

    python comfyui/tests/real/classes/divided.py COMFYUI_DIR [CLASS...]

Run it with the Python of the ComfyUI under test. It fails if a result is wrong, or if a class has another outcome than
in divided.json, which --update rewrites.
"""

import argparse
import collections
import contextlib
import importlib
import json
import logging
import os
import pathlib
import sys
import tempfile
import types
import warnings

HERE = pathlib.Path(__file__).resolve().parent
OUTCOMES = HERE / "divided.json"
MIN_TOKENS = 8
MAX_ERROR = 1e-5  # Of the latent, in float32.
MAX_WAIT_SECONDS = 120
DIVIDED, WHOLE, WRONG = "divided", "whole", "WRONG"


def import_pack():
    """Returns the modules of shared_forward. The pack itself must not start."""
    pack = sys.modules["pack"] = types.ModuleType("pack")
    pack.__path__ = [str(HERE.parents[2])]
    names = ("block_check", "blocks", "exchange", "member", "tokens")
    modules = types.SimpleNamespace(**{name: importlib.import_module(f"pack.shared_forward.{name}") for name in names})
    modules.member.MIN_TOKENS = MIN_TOKENS
    modules.block_check.BlockCheck.judge = lambda _: None  # Such small blocks gain nothing.
    return modules


def give_up(rank, seconds):
    if seconds > MAX_WAIT_SECONDS:
        raise TimeoutError(f"member {rank} is late")


def sample_divided(pack, case, plain, address, rank):
    """Returns the latent, and whether a block was divided."""
    import torch

    exchange = pack.exchange.Exchange(address, rank, torch.device("cpu"), give_up)
    patcher = plain.clone()
    kinds = pack.block_check.number_kinds(pack.blocks.describe_blocks(plain.model.diffusion_model))
    checks = [pack.block_check.BlockCheck(kinds)]
    counts = []

    def compute_step(executor, model, *args):
        member = pack.member.Member(model.current_patcher, exchange, (1, 1))
        with member.dividing(1 << 40, checks.pop() if checks else None):
            outputs = executor(model, *args)
        counts.append(member.value_count)
        return outputs

    patcher.add_wrapper_with_key("calc_cond_batch", "divided", compute_step)
    with contextlib.closing(exchange):
        return case.run(patcher, lambda: None), any(counts)


def compare(pack, case, folder):
    """Returns the outcome and its details."""
    import comfy.sd
    import harness
    import torch

    case.write(folder)
    with case.shrink(), torch.inference_mode(), pack.exchange.allocating(2) as address:
        plain = comfy.sd.load_diffusion_model(str(folder / "diffusion_models" / case.file))
        if obstacle := pack.blocks.find_obstacle(plain.model.diffusion_model, {}):
            return WHOLE, obstacle
        expected = harness.flatten(case.run(plain, lambda: None))
        if (pid := os.fork()) == 0:
            with contextlib.suppress(BaseException):
                sample_divided(pack, case, plain, address, 1)
            os._exit(0)
        try:
            latent, is_divided = sample_divided(pack, case, plain, address, 0)
        except Exception as error:  # ComfyUI then repeats the step whole, so the model must be as before.
            harness.assert_identical(case.run(plain, lambda: None), expected, "after a failed division")
            is_refusal = isinstance(error, pack.tokens.Refused)
            return WHOLE, str(error) if is_refusal else f"it fails with {type(error).__name__}: {error}"[:150]
        finally:
            os.waitpid(pid, 0)
    error = pack.block_check.measure_error(harness.flatten(latent), expected)
    if not error <= MAX_ERROR:
        return WRONG, f"it differs by {error:.1e}"
    return (DIVIDED, f"{error:.1e}") if is_divided else (WHOLE, "none of its blocks gets tokens")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("comfyui", type=pathlib.Path)
    parser.add_argument("only", nargs="*")
    parser.add_argument("--update", action="store_true")
    options = parser.parse_args()
    os.environ.update(OMP_NUM_THREADS="1", MKL_CBWR="AUTO,STRICT")  # A product of few rows would round differently.
    sys.path[:0] = [str(options.comfyui.resolve())]
    sys.path.append(str(HERE.parent))
    sys.path.append(str(HERE.parents[3]))
    warnings.simplefilter("ignore")
    logging.disable(logging.WARNING)
    recorded = json.loads(OUTCOMES.read_text(encoding="utf-8"))
    outcomes = {}
    with tempfile.TemporaryDirectory(prefix="distorch-test-divided-") as base:
        sys.argv[1:] = ["--cpu", "--use-pytorch-cross-attention", "--base-directory", base]
        importlib.import_module("comfy.options").enable_args_parsing()
        cases = importlib.import_module("diffusion_cases")
        pack = import_pack()
        for case in (*cases.cases(), *importlib.import_module("quantised_cases").cases()):
            if not isinstance(case, cases.ImageModel) and (not options.only or case.cls in options.only):
                with tempfile.TemporaryDirectory(dir=base) as folder:
                    outcomes[case.cls], details = compare(pack, case, pathlib.Path(folder))
                print(f"{case.cls:40} {outcomes[case.cls]:8} {details}", flush=True)
    print(", ".join(f"{count} {outcome}" for outcome, count in collections.Counter(outcomes.values()).items()))
    if options.update and WRONG not in outcomes.values():
        recorded.update(outcomes)
        OUTCOMES.write_text(json.dumps(recorded, indent=2, sort_keys=True) + "\n", encoding="utf-8")
    changed = [name for name, outcome in outcomes.items() if outcome != recorded.get(name)]
    if changed:
        print(f"these classes differ from {OUTCOMES.name}: {' '.join(changed)}")
    return 1 if changed else 0


if __name__ == "__main__":
    sys.exit(main())
