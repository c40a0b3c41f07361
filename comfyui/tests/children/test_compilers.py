# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A child in ComfyUI's PC compiles kernels with the real Triton and Inductor. They need a C++ compiler."""

import json
import os
import pathlib
import signal
import subprocess
import sys
import tempfile
import unittest
from unittest import mock

import sources

from children.test_child_process import is_running, poll

# Confines itself as a child does, and then runs a program in a model call.
CHILD = """
import json, runpy, sys, types
pack, scratch, kernel_cache, program = sys.argv[1:]
confinement = runpy.run_path(pack + "/lookahead/child/program.py")["load_confinement"]()
gaps = confinement.confine(scratch, [], True, kernel_cache)
started = []
sys.addaudithook(lambda event, arguments: started.append(arguments[1]) if event == "subprocess.Popen" else None)
print(json.dumps({"gaps": gaps, **runpy.run_path(program)["run"](), "started": started}, default=str))
assert not confinement.take_denial()
"""
# Runs a program as a guest's job does if its owner has allowed all installed nodes.
GUEST = """
import json, runpy, sys
pack, scratch, kernel_cache, program = sys.argv[1:]
confinement = runpy.run_path(pack + "/lookahead/child/program.py")["load_confinement"]()
confinement.confine(scratch, [], True, kernel_cache)
work = confinement.work_folder(scratch)
limits = confinement.ReadLimits(work, kernel_cache, pack + "/tests/absent", [program], [], [], [])
jobs = confinement.JobThread(limits, confinement.ExemptFiles())
run = runpy.run_path(program)["run"]
jobs.allow_models([])
jobs.run(lambda: print(json.dumps({"is_confined": jobs.is_confined, **run()})))
"""
TRITON = """
import triton, triton.language as tl
from triton.backends.compiler import GPUTarget

@triton.jit
def double(pointer):
    tl.store(pointer, 2 * tl.load(pointer))

def run():
    source = triton.compiler.ASTSource(double, {"pointer": "*fp32"})
    return {"magic": triton.compile(source, target=GPUTarget("cuda", 86, 32)).asm["cubin"][1:4].decode()}
"""
INDUCTOR = """
import os, sys, types
pack = sys.argv[1]
sys.path.insert(0, pack + "/tests/double")
sys.modules.setdefault("pack", types.ModuleType("pack")).__path__ = [pack]
import torch
from pack.workers.child.direct_calls import DirectCalls
from pack.workers.child.noise import NoiseSupply

def run():
    torch._inductor.config.cpp.vec_isa_ok = False  # Each test of an instruction set would start another PyTorch.
    torch._inductor.config.cpp_cache_precompile_headers = False
    compiled = torch.compile(lambda x: 2 * x + 1)
    with DirectCalls(NoiseSupply(None), sys.modules["distorch_confinement"].take_denial).running("", "options"):
        return {"values": compiled(torch.arange(3.0)).tolist()}

import torch._inductor.config
"""
# It stands for Triton, whose compiler hangs.
HANGING = """
import os, subprocess, sys, tempfile, time
def run():
    module = {"__name__": "triton.runtime", "subprocess": subprocess}
    exec("compiler = subprocess.Popen(['sleep', '600'])", module)
    print(module["compiler"].pid, flush=True)
    time.sleep(600)
"""


class Compilers(unittest.TestCase):
    def setUp(self):
        self.folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.cache = self.folder / "kernels"

    def make_command(self, source, has_compilers=True, child=CHILD):
        program = self.folder / "program.py"
        program.write_text(source, encoding="utf-8")
        scratch = tempfile.mkdtemp(dir=self.folder)
        return [sys.executable, "-B", "-c", child, sources.PACK, scratch, self.cache if has_compilers else "", program]

    def run_child(self, source, **options):
        child = subprocess.run(self.make_command(source, **options), capture_output=True, text=True, check=False)
        self.assertEqual(child.returncode, 0, child.stderr)
        return json.loads(child.stdout)

    def test_triton_compiles_once_for_an_rtx_3060(self):
        for is_first in (True, False):
            result = self.run_child(TRITON)
            self.assertEqual((result["gaps"], result["magic"]), ([], "ELF"))
            self.assertEqual("sm_86" in str(result["started"]), is_first, result["started"])

    def test_other_children_cannot_compile(self):
        child = subprocess.run(
            self.make_command(TRITON, has_compilers=False), capture_output=True, text=True, check=False
        )
        self.assertNotEqual(child.returncode, 0)
        self.assertIn("ptxas", child.stderr)

    def test_inductor_compiles_in_a_model_call(self):
        self.assertEqual(self.run_child(INDUCTOR)["values"], [1, 3, 5])
        self.assertTrue(list(self.cache.glob("inductor/*/*.so")))

    def test_triton_compiles_within_a_guests_limits_on_reads(self):
        self.enterContext(mock.patch.dict(os.environ, PATH=os.defpath))  # A guest can read only the system's compiler.
        self.assertEqual(self.run_child(TRITON, child=GUEST), {"is_confined": True, "magic": "ELF"})

    def test_inductor_compiles_within_a_guests_limits_on_reads(self):
        self.enterContext(mock.patch.dict(os.environ, PATH=os.defpath))
        self.assertEqual(self.run_child(INDUCTOR, child=GUEST), {"is_confined": True, "values": [1, 3, 5]})

    def test_a_compiler_ends_with_a_killed_child(self):
        with subprocess.Popen(self.make_command(HANGING), stdout=subprocess.PIPE) as child:
            try:
                pid = int(child.stdout.readline())
                self.assertTrue(is_running(pid))
            finally:
                child.kill()
        if not poll(lambda: not is_running(pid)):
            os.kill(pid, signal.SIGKILL)
            self.fail("the compiler has outlived the child")
