// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package windows

import (
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/windows"
)

// A daemon in a console supervises a child process. The test runs itself again to get a console.
func TestRestartInConsole(t *testing.T) {
	if os.Getenv("TEST_HAS_CONSOLE") == "" {
		self, err := os.Executable()
		check(t, err)
		cmd := exec.Command(self, "-test.run", t.Name())
		cmd.Env = append(os.Environ(), "TEST_HAS_CONSOLE=1")
		cmd.SysProcAttr = &syscall.SysProcAttr{CreationFlags: windows.CREATE_NO_WINDOW}
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Errorf("%v: %s", err, out)
		}
		return
	}
	console, err := os.OpenFile("CONIN$", os.O_RDWR, 0)
	check(t, err)
	defer console.Close()
	m := newMachine(t)
	m.stdin = console
	ready := filepath.Join(m.dir, "ready")
	supervisor := startProcess(t, "up", m.command(t.Context(), upCommand(t, "--ready-file", ready)...))
	awaitChild := func() windows.Handle {
		awaitReady(t, supervisor, ready)
		out, err := m.command(withDeadline(t), "nodes", "-o", "json").Output()
		check(t, err)
		var nodes []struct{ PID int }
		check(t, json.Unmarshal(out, &nodes))
		if len(nodes) != 1 || nodes[0].PID == supervisor.PID() {
			t.Fatalf("want one node in a child of process %d: %s", supervisor.PID(), out)
		}
		check(t, os.Remove(ready))
		process, err := windows.OpenProcess(windows.PROCESS_TERMINATE|windows.SYNCHRONIZE, false, uint32(nodes[0].PID))
		check(t, err)
		t.Cleanup(func() { windows.CloseHandle(process) })
		return process
	}

	const exitPanic = 2 // TestSupervise has real panics
	check(t, windows.TerminateProcess(awaitChild(), exitPanic))
	restarted := awaitChild()

	check(t, supervisor.Kill())
	if event, err := windows.WaitForSingleObject(restarted, uint32(time.Minute.Milliseconds())); event != windows.WAIT_OBJECT_0 {
		windows.TerminateProcess(restarted, 1)
		t.Errorf("the child outlives its supervisor: wait result %d, %v", event, err)
	}
}
