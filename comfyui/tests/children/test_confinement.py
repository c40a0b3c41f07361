# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The confinement, in real processes. These tests need only the standard library, and also run on Windows.

Every action aims at the test's own folder or loopback sockets. The Linux kernel must have Landlock.
"""

import contextlib
import ctypes
import json
import pathlib
import select
import socket
import sqlite3
import subprocess
import sys
import tempfile
import textwrap
import unittest

PACKAGE = pathlib.Path(__file__).resolve().parents[2] / "workers" / "confinement"
WINDOWS, LINUX = sys.platform == "win32", sys.platform == "linux"
ALL_GAPS = ["write", "connection", "program"]

# Runs each action after confine(), and prints the gaps and each action's [error type, denial].
CHILD = """
import asyncio, ctypes, ctypes.util, importlib.util, json, mmap, os, pathlib, platform, shutil, socket, sqlite3
import struct, subprocess, sys, tempfile, threading, webbrowser

globals().update(json.load(sys.stdin))
spec = importlib.util.spec_from_file_location("confinement", os.path.join(package, "__init__.py"))
confinement = sys.modules["confinement"] = importlib.util.module_from_spec(spec)
spec.loader.exec_module(confinement)
work = confinement.work_folder(scratch)
old, new, empty, token, database = (os.path.join(outside, n) for n in ("old", "new", "empty", "token", "database"))
inside = os.path.join(work, "inside")
libc = ctypes.CDLL("msvcrt" if sys.platform == "win32" else None)
kernel_cache = ""
exempt = confinement.ExemptFiles()
exec(before)
gaps = confinement.confine(scratch, [token, os.path.join(outside, "data")], True, kernel_cache, exempt)
results = []
for action in actions:
    try:
        exec(action)
        error = ""
    except Exception as e:
        error = "Denied" if isinstance(e, confinement.Denied) else repr(e)
    results.append([error, confinement.take_denial()])
print(json.dumps([gaps, results]))
"""

NO_FACILITIES = "confinement.linux.restrict_process = confinement.windows.restrict_process = lambda *_: set()"


class Case(unittest.TestCase):
    def setUp(self):
        root = tempfile.TemporaryDirectory()
        self.addCleanup(root.cleanup)
        self.root = pathlib.Path(root.name).resolve()
        self.outside = self.root / "outside"
        (self.outside / "empty").mkdir(parents=True)
        (self.outside / "old").write_text("old")
        (self.outside / "token").write_text("secret")
        with contextlib.closing(sqlite3.connect(self.outside / "database")) as database:
            database.execute("create table tags (name)")
        self.tcp, self.udp = socket.create_server(("127.0.0.1", 0)), socket.socket(type=socket.SOCK_DGRAM)
        self.addCleanup(self.tcp.close)
        self.addCleanup(self.udp.close)
        self.udp.bind(("127.0.0.1", 0))

    def run_confined(self, actions, before=""):
        """Returns the gaps, and the error and denial of each action."""
        setup = {
            "package": str(PACKAGE),
            "scratch": tempfile.mkdtemp(dir=self.root),
            "outside": str(self.outside),
            "tcp_port": self.tcp.getsockname()[1],
            "udp_port": self.udp.getsockname()[1],
            "before": textwrap.dedent(before),
            "actions": [textwrap.dedent(action) for action in actions],
        }
        command = [sys.executable, "-B", "-c", CHILD]
        child = subprocess.run(command, input=json.dumps(setup).encode(), capture_output=True, cwd=self.outside)
        self.assertEqual(child.returncode, 0, child.stderr.decode(errors="replace"))
        gaps, results = json.loads(child.stdout)
        return gaps, dict(zip(actions, results))

    def assert_denied(self, denials, before=NO_FACILITIES):
        """Checks the audit hook alone, unless before is given."""
        files = self.read_outside()
        _, results = self.run_confined(list(denials), before)
        for action, text in denials.items():
            with self.subTest(action):
                self.assertEqual(results[action], ["Denied", f"tried to {text}"])
        self.assertEqual(self.read_outside(), files)
        self.assertFalse(self.was_contacted())

    def assert_works(self, actions, before=""):
        """Returns the gaps."""
        files = self.read_outside()
        gaps, results = self.run_confined(actions, before)
        for action, result in results.items():
            with self.subTest(action):
                self.assertEqual(result, ["", ""])
        self.assertEqual(self.read_outside(), files)
        return gaps

    def assert_gaps_are_true(self, before=""):
        """Performs each action with other native calls than the self-test, and returns the gaps."""
        write = "libc.rename(b'old', b'new')"
        connect = """
            library = ctypes.WinDLL('ws2_32') if sys.platform == 'win32' else libc
            client = socket.socket()
            library.connect(client.fileno(), confinement.selftest._pack_address(tcp_port), 16)
        """
        program = "assert libc.system(b'exit 7') in (7, 7 << 8)"
        gaps, results = self.run_confined([write, connect, program], before)
        self.assertEqual([results[write], results[connect]], [["", ""]] * 2)
        succeeded = [(self.outside / "new").exists(), self.was_contacted(), not results[program][0]]
        self.assertEqual(gaps, [gap for gap, success in zip(ALL_GAPS, succeeded) if success])
        return gaps

    def read_outside(self):
        return {
            p.name: p.is_file() and (p.read_bytes(), p.stat().st_mode, p.stat().st_mtime)
            for p in self.outside.iterdir()
        }

    def was_contacted(self):
        return bool(select.select([self.tcp, self.udp], [], [], 0)[0])


class AuditHook(Case):
    def test_writes_are_denied(self):
        old, new, empty, database = (f"write {self.outside / name}" for name in ("old", "new", "empty", "database"))
        denials = {
            "open(new, 'w')": new,
            "open('new', 'xb')": new,
            "open(os.fsencode(old), 'a')": old,
            "open(os.path.join(work, '..', '..', 'outside', 'old'), 'r+')": old,
            "pathlib.Path(old).write_text('')": old,
            "os.open(old, os.O_RDONLY | os.O_TRUNC)": old,
            "os.remove(old)": old,
            "os.rename(old, inside)": old,
            "open(inside, 'w').close(); os.replace(inside, old)": old,
            "os.makedirs(new, exist_ok=True)": new,
            "os.rmdir(empty)": empty,
            "os.truncate(old, 0)": old,
            "os.link(old, inside + '2')": old,
            "os.symlink(old, new)": new,
            "os.chmod(old, 0o400)": old,
            "os.utime(old, (1, 1))": old,
            "shutil.copy(old, new)": new,
            "shutil.copy2(old, new)": new,
            "shutil.move(inside, new)": new,
            "shutil.rmtree(empty, ignore_errors=True)": empty,
            "sqlite3.connect(database)": database,
            "sqlite3.connect(pathlib.Path(new).as_uri(), uri=True)": new,
        }
        if not WINDOWS:
            denials["os.remove('old', dir_fd=os.open(outside, os.O_RDONLY))"] = "write old"
            link = "os.symlink(old, inside); open(inside, 'w')"
            self.assertEqual(self.run_confined([link], NO_FACILITIES)[1][link][0], "Denied")
        self.assert_denied(denials)

    def test_tempfile_does_not_retry(self):
        _, results = self.run_confined(["tempfile.mkstemp(dir=outside)", "tempfile.mkdtemp(dir=outside)"])
        self.assertEqual([error for error, _ in results.values()], ["Denied", "Denied"])

    def test_hidden_file_is_denied(self):
        read = f"read {self.outside / 'token'}"
        denials = {"open(token)": read, "open('token', 'rb')": "read token", "shutil.copy2(token, inside)": read}
        self.assert_denied(denials, before="")

    def test_hidden_folder_is_denied(self):
        for name in ("data/keys", "data2"):
            (self.outside / name).mkdir(parents=True)
            (self.outside / name / "key").write_text("secret")
        names = ("data/keys/key", "empty/../data/keys/key", "data/later", "data2/key")
        _, results = self.run_confined([f"open({name!r}).close()" for name in names])
        self.assertEqual([error for error, _ in results.values()], ["Denied", "Denied", "Denied", ""])

    def test_programs_are_denied(self):
        denials = {
            "subprocess.run([sys.executable, '-m', 'this'])": "start the program this",
            "subprocess.run('echo secret', shell=True)": "start the program echo",
            "os.system('echo secret')": "start the program echo",
            "os.execv(new, [new])": "start the program new",
            "webbrowser.GenericBrowser(new).open('page')": "open a web browser",
        }
        if WINDOWS:
            denials["os.startfile(new)"] = denials["os.spawnv(os.P_WAIT, new, ['new'])"] = "start the program new"
        else:
            denials["os.posix_spawn(new, [new], {})"] = "start the program new"
            denials["os.fork() or os._exit(0)"] = "start a process"
        self.assert_denied(denials)

    def test_connections_are_denied(self):
        loopback = "connect to 127.0.0.1"
        denials = {
            "socket.create_connection(('127.0.0.1', tcp_port))": loopback,
            "socket.socket().connect_ex(('127.0.0.1', tcp_port))": loopback,
            "asyncio.run(asyncio.open_connection('127.0.0.1', tcp_port))": loopback,
            "socket.socket(type=socket.SOCK_DGRAM)": "open a UDP socket",
            "udp.sendto(b'?', ('127.0.0.1', udp_port))": loopback,
            # With this flag, no query is sent even if the hook fails.
            "socket.getaddrinfo('service.invalid', 80, flags=socket.AI_NUMERICHOST)": "connect to service.invalid",
        }
        self.assert_denied(denials, f"{NO_FACILITIES}; udp = socket.socket(type=socket.SOCK_DGRAM)")

    def test_a_denial_is_taken_once_by_its_thread(self):
        self.assert_works([
            """
            try:
                open(new, 'w')
            except PermissionError as error:
                text = str(error)
            seen = []
            thread = threading.Thread(target=lambda: seen.append(confinement.take_denial()))
            thread.start()
            thread.join()
            seen += [confinement.take_denial(), confinement.take_denial()]
            assert seen == ['', text, ''] and text == 'tried to write ' + new, seen
            """
        ])


class HarmlessActions(Case):
    def test_they_work(self):
        actions = [
            "assert open(old).read() == 'old'",
            "os.makedirs(empty, exist_ok=True); pathlib.Path(empty).mkdir(parents=True, exist_ok=True)",
            "pathlib.Path(new).unlink(missing_ok=True); shutil.rmtree(new, ignore_errors=True)",
            "open(os.devnull, 'w').close(); open(2, 'w', closefd=False).close()",
            "shutil.copy2(old, inside); os.truncate(inside, 1); os.chmod(inside, 0o600); os.utime(inside)",
            "os.makedirs(work + '/a/b'); os.rename(inside, work + '/a/b/c'); shutil.rmtree(work + '/a')",
            "with tempfile.TemporaryFile() as f: f.write(b'?'); f.truncate(0)",
            "with tempfile.TemporaryDirectory() as d: assert os.path.samefile(os.path.dirname(d), work)",
            "for v in ('TMPDIR', 'TEMP', 'TMP', 'TRITON_CACHE_DIR', 'MPLCONFIGDIR'): "
            "open(os.environ[v] + '/f', 'w').close()",
            "for name in (':memory:', inside): sqlite3.connect(name).execute('create table t (c)')",
            "sqlite3.connect('file:database?mode=ro', uri=True).execute('select * from tags')",
            "a, b = socket.socketpair(); a.send(b'?'); assert b.recv(1) == b'?'",
            "asyncio.run(asyncio.to_thread(int))",
            "socket.socket().bind(('127.0.0.1', 0))",
            "mmap.mmap(-1, 4096).write(b'?')",
        ]
        self.assert_works(actions)

    def test_comfy_kitchen_extends_a_copy_of_comfyuis_latest_tuning(self):
        (self.outside / "sm_89.json").write_text("tuned")
        table = "pathlib.Path(os.environ['COMFY_KITCHEN_ADAPTER_TUNE_CACHE'], 'sm_89.json')"
        before = (
            "import types; resets = []; os.environ['COMFY_KITCHEN_ADAPTER_TUNE_CACHE'] = outside\n"
            "tuner = types.SimpleNamespace(reset=lambda: resets.append(1))\n"
            "sys.modules['comfy_kitchen.backends.triton.adapters.tuning'] = types.SimpleNamespace(tuner=tuner)\n"
            "tuning = confinement.Tuning(); comfyuis = open(os.path.join(outside, 'sm_89.json'), 'ab', buffering=0)"
        )
        actions = [
            f"tuning.refresh(); assert {table}.read_text() == 'tuned'",
            f"{table}.write_text('extended')",
            f"tuning.refresh(); assert ({table}.read_text(), len(resets)) == ('extended', 1)",
            "comfyuis.write(b' later')",
            f"tuning.refresh(); assert ({table}.read_text(), len(resets)) == ('tuned later', 2)",
        ]
        self.assertEqual(self.run_confined(actions, before)[1], dict.fromkeys(actions, ["", ""]))

    def test_probes_of_the_standard_library_end_no_job(self):
        actions = [
            "platform.platform()",
            "platform.processor()",
            "platform.architecture()",
            "ctypes.util.find_library('m')",
        ]
        _, results = self.run_confined(actions)
        self.assertEqual(list(results.values()), [["", ""]] * len(actions))


class Compilers(Case):
    """A function of a module with Triton's name stands for it."""

    BEFORE = """
        kernel_cache = os.path.join(os.path.dirname(scratch), 'kernels')
        triton = {'__name__': 'triton.runtime.build', 'subprocess': subprocess, 'sys': sys}
        exec('python = lambda code: subprocess.run([sys.executable, "-I", "-c", code], \
capture_output=True).returncode', triton)
        exec('call = lambda function: function()', triton)
    """

    def test_only_they_start_programs(self):
        gaps = self.assert_works(["assert triton['python']('raise SystemExit(7)') == 7"], self.BEFORE)
        self.assertNotIn("program", gaps)
        actions = (
            "subprocess.run([new])",
            "triton['call'](lambda: subprocess.run([new]))",
            "os.system(new)",
        )
        self.assert_denied(dict.fromkeys(actions, "start the program new"), self.BEFORE)

    def test_they_start_none_without_a_cache(self):
        self.assert_denied(
            {"triton['python']('')": f"start the program {pathlib.Path(sys.executable).name}"},
            f"{self.BEFORE}    kernel_cache = ''",
        )

    def test_the_cache_lasts_until_it_is_too_large(self):
        kernel = "os.path.join(os.environ['TRITON_CACHE_DIR'], 'kernel')"
        for limit, is_kept in ((100, False), (100, True), (99, False)):
            actions = [
                f"assert os.path.exists({kernel}) == {is_kept}",
                f"pathlib.Path({kernel}).write_bytes(bytes(100))",
            ]
            self.assert_works(actions, f"{self.BEFORE}    confinement.compilers.MAX_CACHE_BYTES = {limit}")

    if LINUX:

        def test_their_programs_are_confined(self):
            self.assert_works([
                "assert triton['python'](f'open({inside!r}, \"w\")') == 0",
                "assert triton['python'](f'open({new!r}, \"w\")') == 1",
                "assert triton['python'](f'import socket; socket.create_connection((\"127.0.0.1\", {tcp_port}))') == 1",
            ], self.BEFORE)
            self.assertFalse(self.was_contacted())


class Gaps(Case):
    def test_this_system(self):
        gaps = self.assert_gaps_are_true()
        if LINUX:
            self.assertEqual(gaps, [])
        elif WINDOWS and not hasattr(ctypes.CDLL("ntdll"), "wine_get_version"):
            self.assertEqual(gaps, ["connection"])

    def test_system_without_facilities(self):
        self.assertEqual(self.assert_gaps_are_true(NO_FACILITIES), ALL_GAPS)

    def test_missing_targets_count_as_gaps(self):
        before = "open(scratch + '/probe', 'w').close(); confinement.selftest.Probe._listen = lambda self, kind: 0"
        self.assertEqual(self.run_confined([], before)[0][:2], ["write", "connection"])


if LINUX:

    class Linux(Case):
        def test_kernel_without_landlock(self):
            self.assertEqual(self.assert_gaps_are_true("confinement.linux._query_landlock_abi = lambda: -1"), ["write"])

        def test_the_writable_folder_stays_open_because_9p_would_replace_its_inode(self):
            self.assert_works(["assert work in map(os.path.realpath, pathlib.Path('/proc/self/fd').iterdir())"])

        def test_rules_without_effect_on_the_writable_folder_are_a_gap(self):
            before = """
                build = confinement.linux._build_ruleset
                confinement.linux._build_ruleset = lambda handled, rules: build(handled, {})
            """
            self.assertEqual(self.assert_works(["open(inside, 'w').close()"], before), ["write"])

        def test_unknown_architecture(self):
            gaps = self.assert_gaps_are_true("platform.machine = lambda: 'riscv64'")
            self.assertEqual(gaps, ["connection", "program"])

        def test_an_earlier_thread_is_a_gap(self):
            before = "threading.Thread(target=threading.Event().wait, daemon=True).start()"
            self.assertEqual(self.run_confined([], before)[0], ALL_GAPS)

        def test_native_writes_fail_with_each_abi(self):
            calls = [
                "creat(b'new', 0o600)",
                "open(b'old', os.O_WRONLY)",
                "truncate(b'old', ctypes.c_long(0))",
                "unlink(b'old')",
                "mkdir(b'new', 0o700)",
                "rmdir(b'empty')",
                "symlink(b'old', b'new')",
                "mkfifo(b'new', 0o600)",
                "link(b'old', os.fsencode(inside))",
                "rename(b'old', os.fsencode(inside))",
            ]
            actions = [f"assert libc.{call} == -1" for call in calls] + ["open(inside, 'w').close()"]
            for abi in (1, 2, 3):
                before = (
                    "real = confinement.linux._query_landlock_abi(); "
                    f"confinement.linux._query_landlock_abi = lambda: min(real, {abi})"
                )
                with self.subTest(abi=abi):
                    self.assertEqual(self.assert_works(actions, before), [])

        def test_other_native_connections_fail(self):
            self.assert_works([
                "assert libc.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC, 0) == -1",
                "assert libc.socket(socket.AF_INET6, socket.SOCK_DGRAM, 0) == -1",
                """
                client, address = socket.socket(), confinement.selftest._pack_address(tcp_port)
                assert libc.sendto(client.fileno(), b'?', ctypes.c_size_t(1), socket.MSG_FASTOPEN, address, 16) == -1
                """,
                "assert libc.syscall(425, 1, ctypes.create_string_buffer(120)) == -1  # io_uring_setup",
            ])
            self.assertFalse(self.was_contacted())

        def test_libraries_are_found_without_ldconfig(self):
            self.assert_works([
                "assert ctypes.CDLL(ctypes.util.find_library('m')).lround(ctypes.c_double(1.7)) == 2",
                "assert ctypes.util.find_library('distorch-missing') is None",
            ])

        def test_a_database_opens_for_reading(self):
            read, write = (
                f"sqlite3.connect(database).execute('{s}')" for s in ("select * from tags", "drop table tags")
            )
            _, results = self.run_confined([read, write])
            self.assertEqual(results[read], ["", ""])
            self.assertIn("readonly", results[write][0])

        def test_calls_of_gpu_drivers_work(self):
            self.assert_works([
                """
                from concurrent.futures import ThreadPoolExecutor
                rename = lambda: pathlib.Path(f'/proc/self/task/{threading.get_native_id()}/comm').write_text('cuda')
                ThreadPoolExecutor().submit(rename).result()
                """,
                "s = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET); s.bind(''); s.listen()",
                "a, b = socket.socketpair(); socket.send_fds(a, [b'?'], [0])",
                "import ctypes; os.write(ctypes.CDLL(None).memfd_create(b'cuda', 0), b'?')",
                "with tempfile.NamedTemporaryFile(dir='/dev/shm') as f: f.truncate(4096); mmap.mmap(f.fileno(), 0)",
                "import multiprocessing; multiprocessing.get_context('fork').Lock()",
            ])

    class Reads(Case):
        """A guest's limits. The folder outside is its ComfyUI, and also holds the owner's files."""

        CODE = ("main.py", "comfy/sd.py", "comfy/tokens.json", "packs/a/._init.py", "packs/a/lib/b.so", "packs/c.py")
        MODELS = ("models/a.safetensors", "elsewhere/b.gguf", "output/loras/c.safetensors")
        SECRETS = ("token", "input/a.png", "output/a.py", "output/loras/a.safetensors", "user/a.json", "agent/node.key")
        OTHERS = ("old", "models/d.sft", "packs/a/settings.json", "packs/d/unused.py", "comfy_old/a.png", "agent/log")
        BEFORE = """
            def opens(path):
                return libc.open(os.fsencode(os.path.join(outside, path)), os.O_RDONLY) >= 0

            def below(*names):
                return [os.path.join(outside, name) for name in names]

            def job_opens(path):
                results = []
                jobs.run(lambda: results.append(opens(path)))
                return results[0]

            models = below('models/a.safetensors', 'models/b.gguf', 'output/loras/c.safetensors')
            limits = confinement.ReadLimits(
                work=work,
                kernel_cache="",
                comfyui=outside,
                packs=below('packs/a', 'packs/c.py'),
                packs_folders=below('packs'),
                secrets=below('token', 'input', 'output', 'user', 'agent/node.key', 'agent/later.key'),
                private=below('input', 'output', 'user'),
            )
        """
        START = "jobs = confinement.JobThread(limits, exempt); jobs.allow_models(models)"
        BOTH_STEPS = START + "; assert jobs.is_confined"

        def setUp(self):
            super().setUp()
            for name in (*self.CODE, *self.MODELS, *self.SECRETS, *self.OTHERS):
                (self.outside / name).parent.mkdir(parents=True, exist_ok=True)
                (self.outside / name).touch()
            (self.outside / "models/b.gguf").symlink_to("../elsewhere/b.gguf")

        def expect(self, *actions, before=""):
            _, results = self.run_confined(actions, textwrap.dedent(self.BEFORE) + before)
            self.assertEqual({action: error for action, (error, _) in results.items() if error}, {})

        def test_a_job_reads_only_code_and_models(self):
            hidden = (*self.SECRETS, *self.OTHERS, "input", "output", "user", "agent", ".", "..")
            self.expect(
                self.BOTH_STEPS,
                *(f"assert job_opens({name!r})" for name in (*self.CODE, *self.MODELS, "models/b.gguf", "packs")),
                *(f"assert not job_opens({name!r})" for name in hidden),
            )

        def test_the_limits_hold_inside_a_system_folder(self):
            self.expect(
                self.BOTH_STEPS,
                *(f"assert job_opens({name!r})" for name in self.CODE),
                *(f"assert not job_opens({name!r})" for name in (*self.SECRETS, *self.OTHERS)),
                before="confinement.reads.SYSTEM_PATHS += (outside,)",
            )

        def test_links_lead_nowhere_else(self):
            links = {"packs/a/d.py": "settings.json", "packs/a/e.py": "../../output/a.py", "comfy/f": "../old"}
            for name, target in links.items():
                (self.outside / name).symlink_to(target)
            self.expect(
                self.BOTH_STEPS,
                *(f"assert not job_opens({name!r})" for name in links),
                "assert not job_opens('/proc/self/cwd/old') and not job_opens('/proc/self/root' + old)",
                "assert libc.link(b'old', os.fsencode(inside)) == -1",
            )

        def test_a_thread_of_the_start_reads_a_packs_settings_but_no_secret(self):
            self.expect(
                self.BOTH_STEPS,
                "assert opens('packs/a/settings.json')",
                *(f"assert not opens({name!r})" for name in self.SECRETS),
                "from concurrent.futures import ThreadPoolExecutor as Pool",
                "jobs.run(lambda: results.append(Pool(1).submit(opens, 'packs/a/settings.json').result()))\n"
                "assert results.pop() is False",
            )

        def test_a_later_or_replaced_model_is_readable_once_it_is_supplied(self):
            write = """
                import subprocess
                code = 'import os, sys; input(); [(open("new", "w"), os.replace("new", n)) for n in sys.argv[1:]]'
                later = below('agent/later.gguf', 'models/a.safetensors')
                agent = subprocess.Popen([sys.executable, '-c', code, 'agent/later.key', *later], stdin=subprocess.PIPE)
            """
            self.expect(
                self.BOTH_STEPS,
                "agent.communicate(b'now'); assert agent.returncode == 0",
                "assert not any(map(job_opens, later))",
                "jobs.allow_models(later); assert jobs.is_confined and all(map(job_opens, later + models))",
                "assert not job_opens('agent/later.key') and not job_opens('old')",
                before=textwrap.dedent(write),
            )

        def test_python_code_reads_only_a_supplied_file_of_a_hidden_folder(self):
            (self.outside / "data").mkdir()
            for name in ("a.sft", "b.sft"):
                (self.outside / "data" / name).touch()
            reads = [f"jobs.run(lambda: open(below('data/{name}')[0]).close())" for name in ("a.sft", "b.sft")]
            actions = [self.BOTH_STEPS, "jobs.allow_models(below('data/a.sft'))", *reads]
            _, results = self.run_confined(actions, textwrap.dedent(self.BEFORE))
            self.assertEqual([error for error, _ in results.values()], ["", "", "", "Denied"])

        def test_known_models_keep_the_thread_and_new_ones_leak_no_descriptor(self):
            self.expect(
                self.BOTH_STEPS,
                "threads = set(); note = lambda: threads.add(threading.get_native_id())",
                "jobs.run(note); jobs.allow_models(models[:1]); jobs.run(note); assert len(threads) == 1",
                "count = len(os.listdir('/proc/self/fd')); jobs.allow_models(below('models/d.sft'))",
                "jobs.run(note); assert len(threads) == 2 and len(os.listdir('/proc/self/fd')) == count",
            )

        def test_libraries_and_drivers_still_work(self):
            (self.root / "driver").mkdir()
            (self.root / "driver/libcuda.so.1").touch()
            (self.root / "driver/notes").touch()
            actions = (
                "import decimal, lzma; ctypes.CDLL(ctypes.util.find_library('resolv'))",
                "for name in ('/dev/zero', '/dev/null'): open(name, 'r+b', buffering=0).close()",
                "for name in ('self/status', 'self/maps', 'meminfo', 'devices'): open('/proc/' + name).read()",
                "open('/sys/devices/system/cpu/online').read()",
                "open(f'/proc/self/task/{threading.get_native_id()}/comm', 'r+').close()",
                "os.makedirs(work + '/a'); open(inside, 'w+').close(); os.rename(inside, work + '/a/b')",
            )
            self.expect(
                self.BOTH_STEPS,
                "assert job_opens('../driver/libcuda.so.1') and not job_opens('../driver/notes')",
                *(f"jobs.run(lambda: exec({action!r}))" for action in actions),
                before="os.environ['LD_LIBRARY_PATH'] = os.path.join(outside, '..', 'driver')",
            )

        def test_each_abi_passes_the_self_test(self):
            for abi in (1, 2, 3):
                limit = f"real = min(confinement.linux._query_landlock_abi(), {abi})"
                self.expect(self.BOTH_STEPS, before=f"{limit}; confinement.linux._query_landlock_abi = lambda: real")

        def test_the_self_test_fails_without_an_effect_or_a_target(self):
            for before in (
                "confinement.linux._query_landlock_abi = lambda: -1",
                "confinement.linux._enforce = lambda ruleset: True",
                "open(scratch + '/probe', 'w').close()",
            ):
                with self.subTest(before):
                    self.expect(self.START, "assert not jobs.is_confined", before=before)

        def test_rules_that_would_hide_the_code_are_not_applied(self):
            self.expect(
                self.START,
                "assert not jobs.is_confined and opens('main.py') and job_opens('main.py')",
                before="confinement.reads._carve = lambda paths, hidden: []",
            )
