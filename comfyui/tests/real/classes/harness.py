# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs cases locally and on the cluster, and checks that every class has a case.

A module named *_cases.py has two functions. classes() returns the names that it finds in ComfyUI's own lists, such
as diffusion/Flux. cases() returns a list of Case.
"""

import collections
import contextlib
import json
import logging
import pathlib
import re
import shutil
import time
import traceback
import warnings

import nodes
import safetensors.torch
import torch
from agents import Agents

LEFT_OUT = pathlib.Path(__file__).with_name("left_out.json")
EQUAL, REFUSED, LOCAL, FAILED = "equal", "refused", "ran locally", "FAILED"


class Case:
    """One model, which is loaded from the same files by ComfyUI and by the cluster."""

    name = ""  # a name of classes(), optionally followed by ":variant"
    stages = 3  # agents over which the model must be cut
    refusal = ""  # a regular expression for the error that the cluster must give instead of a result

    def write(self, folder: pathlib.Path):
        """Writes the files below a models folder, such as folder/vae/a.safetensors."""
        raise NotImplementedError

    def shrink(self):
        """Returns a context in which ComfyUI builds the small model. It surrounds load() and run() of both sides."""
        return contextlib.nullcontext()

    def load(self, side: "Side"):
        raise NotImplementedError

    def run(self, loaded, during):
        """Returns tensors, in any nesting of lists and dictionaries. Calls during() once between two forwards."""
        raise NotImplementedError


class Side:
    """ComfyUI's own loader nodes, or those of the node pack."""

    def __init__(self, pack=None):
        self.pack, self.is_remote = pack, pack is not None

    def node(self, local, remote: str, **inputs):
        """Runs a loader node and returns its outputs. local is a class, or a name in ComfyUI's nodes.py."""
        cls = self.pack.NODE_CLASS_MAPPINGS[remote] if self.is_remote else nodes.NODE_CLASS_MAPPINGS.get(local, local)
        return getattr(cls(), cls.FUNCTION)(**inputs)


def noise(*shape, seed=0):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def randomise(state_dict: dict) -> dict:
    """Returns random weights that keep activations in range. Tensors that are not floating point stay."""
    generator, made = torch.Generator().manual_seed(1), {}
    for name, t in state_dict.items():
        if not t.is_floating_point():
            made[name] = t.contiguous().clone()
            continue
        drawn = torch.randn(t.shape, generator=generator)
        is_norm = t.ndim == 1 and name.endswith(("weight", "scale", "gamma", "norm", "running_var"))
        made[name] = 1 + drawn / 10 if is_norm else drawn / max(t.shape[1:].numel(), 25) ** 0.5
    return made


def save(path: pathlib.Path, state_dict: dict, metadata: dict | None = None):
    """Writes random weights with the names and shapes of a state dictionary."""
    path.parent.mkdir(parents=True, exist_ok=True)
    safetensors.torch.save_file(randomise(state_dict), f"{path}.part", metadata)
    pathlib.Path(f"{path}.part").replace(path)


def flatten(value) -> list[torch.Tensor]:
    if getattr(value, "is_nested", False):
        value = list(value.unbind())
    if isinstance(value, torch.Tensor):
        return [value]
    if isinstance(value, dict):
        value = list(value.values())
    return [t for item in value for t in flatten(item)] if isinstance(value, (list, tuple)) else []


def assert_identical(got, want: list[torch.Tensor], when: str):
    got = flatten(got)
    assert [(t.shape, t.dtype) for t in got] == [(t.shape, t.dtype) for t in want], f"{when}: other shapes or dtypes"
    for a, b in zip(got, want):
        assert torch.equal(a, b), f"{when}: differs by up to {(a.double() - b.double()).abs().max():.2g}"


def run_case(case: Case, agents: Agents | None, kill: bool) -> str:
    """Returns the outcome of a case whose files are written, or raises an error."""
    want = flatten(case.run(case.load(Side()), lambda: None))
    assert want and all(t.isfinite().all() for t in want), "the local result is empty or not finite"
    assert any(t.float().std() > 0 for t in want), "the local result is constant"
    if agents is None:
        return LOCAL
    with agents.cutting(case.stages):
        try:
            loaded = case.load(Side(agents.pack))
            got = case.run(loaded, lambda: None)
        except Exception as e:
            if case.refusal and re.search(case.refusal, str(e)):
                return REFUSED
            raise
        assert not case.refusal, "the model was not refused"
        assert_identical(got, want, "on the cluster")
        used = agents.find_stages()
        assert len(set(used)) == case.stages, (
            f"the stages are on {used}, not on {case.stages} agents; stages by free bytes: {agents.trials}"
        )
        if kill:
            victim = used[len(used) // 2]
            assert_identical(case.run(loaded, lambda: agents.kill(victim)), want, f"after {victim} was killed")
            assert victim in agents.killed, "the case did not call during()"
            assert victim not in agents.find_stages(), f"the plan still uses {victim}"
    return EQUAL


def check_coverage(classes: list[str], cases: list[Case], left_out: dict[str, str]) -> list[str]:
    """Returns a problem for each class without a case or reason, and for each class that has both."""
    covered = {case.name.partition(":")[0] for case in cases}
    problems = [
        f"{name} has no case; add one, or a reason in {LEFT_OUT.name}"
        for name in classes
        if name not in covered | set(left_out)
    ]
    return problems + [f"{name} has a case; remove it from {LEFT_OUT.name}" for name in left_out if name in covered]


def run_all(modules: list, options, folder: pathlib.Path, run_case=run_case, start_agents=Agents) -> int:
    """Runs the selected cases, prints one line for each, and returns the exit code."""
    warnings.simplefilter("default" if options.verbose else "ignore")
    logging.disable(logging.NOTSET if options.verbose else logging.WARNING)
    classes, cases = [name for m in modules for name in m.classes()], [case for m in modules for case in m.cases()]
    left_out = {name: why for name, why in json.loads(LEFT_OUT.read_text(encoding="utf-8")).items() if name in classes}
    problems = check_coverage(classes, cases, left_out)
    selected = [case for case in cases if not options.only or any(re.search(p, case.name) for p in options.only)]
    if not selected:
        problems.append(f"no case matches {' or '.join(options.only)}")
    models, counts = folder / "models", collections.Counter()
    models.mkdir()
    with contextlib.ExitStack() as stack:
        agents = options.distorch and stack.enter_context(
            start_agents(options.distorch.resolve(), folder / "cluster", models, not options.no_kill)
        )
        for case in selected:
            began, detail = time.monotonic(), ""
            try:
                case.write(models)
                with case.shrink(), torch.inference_mode():
                    outcome = run_case(case, agents, not options.no_kill)
            except Exception as e:
                outcome, detail = (
                    FAILED,
                    traceback.format_exc() if options.verbose else f"{type(e).__name__}: {e}"[:600],
                )
            for kind in models.iterdir():
                shutil.rmtree(kind)
            if agents:
                agents.reset()
            counts[outcome] += 1
            print(f"{case.name:44} {outcome:11} {time.monotonic() - began:5.1f} s  {detail}".rstrip(), flush=True)
    print(*problems, sep="\n")
    print(
        f"{len(classes)} classes, {len(left_out)} left out; cases:",
        ", ".join(f"{n} {outcome}" for outcome, n in sorted(counts.items())),
    )
    return 1 if problems or counts[FAILED] else 0
