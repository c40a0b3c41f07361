// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package torch_test

import (
	"syscall"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/model/tensor"
)

type releasableSession interface {
	engine.Session
	engine.Releaser
	engine.Supervised
}

// On Windows each GPU has its own worker.
func TestOnlyTheWorkerOfAReleasedGPUStops(t *testing.T) {
	e := torchtest.NewPC(t, "windows rtx3060 rtx3060").Engine(torch.Config{Threads: 1})
	open := func(id engine.DeviceID) releasableSession {
		t.Helper()
		s, err := e.Open(t.Context(), id)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = s.Close() })
		return s.(releasableSession)
	}
	isRunning := func(s releasableSession) bool { return syscall.Kill(s.WorkerPID(), 0) == nil }
	used, unused := open("cuda:0"), open("cuda:1")
	takeBuffer(t, used.HostBuffer, tensor.MiB)
	if used.Release() || !unused.Release() {
		t.Fatal("only the session without a buffer may be released")
	}
	if e.StopIdleWorkers(); !isRunning(unused) {
		t.Fatal("a worker has stopped right after its device was opened")
	}
	if e.StopIdleWorkers(); !isRunning(used) || isRunning(unused) {
		t.Fatalf("the used worker runs: %v; the unused one runs: %v", isRunning(used), isRunning(unused))
	}
	if err := unused.Err(); err != nil {
		t.Errorf("the released session is lost: %v", err)
	}
	again := open("cuda:1")
	copyThrough(t, again, takeBuffer(t, again.HostBuffer, tensor.MiB), takeBuffer(t, again.Buffer, tensor.MiB),
		takeBuffer(t, again.HostBuffer, tensor.MiB))
}
