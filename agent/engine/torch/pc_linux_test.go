// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package torch_test

import (
	"bytes"
	"errors"
	"log/slog"
	"math/rand/v2"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/enginetest"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/test/support/freezetest"
)

func takeBuffer(t *testing.T, take func(tensor.Bytes) (engine.Buffer, error), n tensor.Bytes) engine.Buffer {
	t.Helper()
	b, err := take(n)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(b.Free)
	return b
}

// copyThrough copies random bytes from one host buffer through device buffers into another. The
// copies alternate between the queues of s, and only the last is waited for.
func copyThrough(t *testing.T, s engine.Session, buffers ...engine.Buffer) {
	t.Helper()
	first, last := buffers[0], buffers[len(buffers)-1]
	_, _ = rand.NewChaCha8([32]byte{}).Read(first.Host())
	var e engine.Event
	for i, to := range buffers[1:] {
		move := s.Fetch
		if i%2 == 1 {
			move = s.Copy
		}
		e = move(to, 0, buffers[i], 0, first.Bytes(), e)
	}
	if err := s.Wait(t.Context(), e); err != nil || !bytes.Equal(first.Host(), last.Host()) {
		t.Errorf("the bytes have changed on their way, or: %v", err)
	}
}

func isPinned(b engine.Buffer) bool { return b.(interface{ IsPinned() bool }).IsPinned() }

// The capacity does not depend on other programs, and the limit follows the free memory.
func TestGPUThatAnotherProgramFills(t *testing.T) {
	pc := torchtest.NewPC(t, "linux rtx2080ti rtx5090 held_mib=11200,0")
	e := pc.Engine(torch.Config{Threads: 1})
	for _, held := range []string{"11200", "10800"} { // too full for a context, and for calibration
		pc.Set("held_mib=" + held + ",0")
		if _, err := e.Open(t.Context(), "cuda:0"); !errors.Is(err, engine.ErrNoMemory) || !strings.Contains(err.Error(), "other programs") {
			t.Fatalf("with %s MiB held: %v", held, err)
		}
	}
	pc.Set("held_mib=9500")
	s := openDevice(t, e, "cuda:0")
	gpu := s.(engine.MemoryReader)
	full, err := gpu.ReadMemory(t.Context())
	if _, _, limit := s.Account(); err != nil || full.Capacity < 10000*tensor.MiB || limit != full.Available || limit > 1464*tensor.MiB {
		t.Fatalf("%+v with a limit of %v, %v", full, limit, err)
	}
	if calls := pc.Calls("fraction"); calls[len(calls)-1] != "fraction gpu=0 mib=1464" {
		t.Errorf("PyTorch's limit is not the free memory: %q", calls)
	}
	if _, err := s.Buffer(2 * tensor.GiB); !errors.Is(err, engine.ErrNoMemory) {
		t.Errorf("2 GiB of 1.4 GiB: %v", err)
	}
	pc.Set("held_mib=0")
	freed, err := gpu.ReadMemory(t.Context())
	if err != nil || freed.Capacity != full.Capacity || freed.Others() != 0 || gpu.SetLimit(t.Context(), freed.Available) != nil {
		t.Fatalf("%+v, %v", freed, err)
	}
	takeBuffer(t, s.Buffer, 2*tensor.GiB)
	pc.Set("held_mib=8900")
	if _, err := s.Buffer(tensor.GiB); !errors.Is(err, engine.ErrNoMemory) || errors.Is(err, engine.ErrLost) {
		t.Errorf("an allocation that the driver refuses: %v", err)
	}
	if m, err := gpu.ReadMemory(t.Context()); err != nil || !m.IsContended() {
		t.Errorf("%+v, %v", m, err)
	}

	t.Run("two GPUs in one worker copy to each other", func(t *testing.T) {
		pc.Set("held_mib=0")
		enginetest.Peers(t, s, openDevice(t, e, "cuda:1"))
	})
	t.Run("a recorded layer on an RTX 20", func(t *testing.T) { checkRecordedLayerOnRTX20(t, s) })
	t.Run("the worker ignores the agent's signals", func(t *testing.T) {
		worker, _ := os.FindProcess(s.(engine.Supervised).WorkerPID())
		if err := errors.Join(worker.Signal(syscall.SIGTERM), worker.Signal(syscall.SIGINT)); err != nil {
			t.Fatal(err)
		}
		if _, err := gpu.ReadMemory(t.Context()); err != nil {
			t.Error(err)
		}
	})
}

// An RTX 20 multiplies bf16 in f16. On every GPU, the scratch goes to PyTorch's allocator.
func checkRecordedLayerOnRTX20(t *testing.T, s engine.Session) {
	before, errBefore := s.(torch.KernelSession).Measured(t.Context())
	p := compareRecordedLayer(t, s, layerCase{stored: tensor.I8B64, compute: tensor.BF16, rows: 5, features: 40, columns: 256}).program
	after, err := s.(torch.KernelSession).Measured(t.Context())
	if arena := p.Segment().Arena; errors.Join(errBefore, err) != nil || after.Allocated-before.Allocated >= arena || p.Scratch() <= arena {
		t.Errorf("PyTorch held %+v and holds %+v, and the scratch is %v: %v", before, after, p.Scratch(), errors.Join(errBefore, err))
	}
}

func TestContextGrowthIsNotAnotherProgram(t *testing.T) {
	pc := torchtest.NewPC(t, "linux rtx3060 context_mib=300 library_mib=400")
	s := openDevice(t, pc.Engine(torch.Config{Threads: 1}), "cuda:0")
	if m, err := s.(engine.MemoryReader).ReadMemory(t.Context()); err != nil || m.Others() != 0 || m.Capacity > (12288-700)*tensor.MiB {
		t.Errorf("%+v, %v; want a capacity without the whole context, and all of it available", m, err)
	}
}

// An eviction frees one model's buffers and allocates the next model's at once, while the GPU may still work.
func TestFreedMemoryCanBeAllocatedAtOnce(t *testing.T) {
	pc := torchtest.NewPC(t, "linux rtx3060 held_mib=10000 mflops=21000000 memory_mbps=320000 copy_mbps=5")
	s := openDevice(t, pc.Engine(torch.Config{Threads: 1}), "cuda:0")
	_, _, limit := s.Account()
	from, to := takeBuffer(t, s.HostBuffer, tensor.MiB), takeBuffer(t, s.Buffer, tensor.MiB)
	takeBuffer(t, s.Buffer, limit*2/3).Free()
	for range 3 {
		large := takeBuffer(t, s.Buffer, limit*2/3)
		s.Fetch(to, 0, from, 0, tensor.MiB)
		large.Free()
	}
	pc.Set("held_mib=11500")
	if _, err := s.Buffer(limit * 9 / 10); !errors.Is(err, engine.ErrNoMemory) {
		t.Errorf("an allocation that does not fit after the pending frees: %v", err)
	}
}

// Two GPUs in a Windows PC have a worker each, and share one budget for pinned RAM.
func TestWindowsWithTwoGPUs(t *testing.T) {
	pc := torchtest.NewPC(t, "windows rtx3090 rtx3060 cuda_sees_others=0 held_mib=0,8000")
	pc.AddToPath()
	var log bytes.Buffer
	e := pc.Engine(torch.Config{Threads: 1, Pinned: 400 * tensor.MiB, Log: slog.New(slog.NewTextHandler(&log, nil))})
	a, b := openDevice(t, e, "cuda:0"), openDevice(t, e, "cuda:1")
	if d := b.Device(); !d.Pages || !strings.Contains(d.Model, "3060") || a.(engine.Supervised).WorkerPID() == b.(engine.Supervised).WorkerPID() {
		t.Fatalf("cuda:1 is %+v, or shares its worker", d)
	}
	if _, _, limit := b.Account(); limit > (12288-8000)*tensor.MiB {
		t.Errorf("the limit of %v ignores the program that only nvidia-smi sees", limit)
	}
	const n = 70*tensor.MiB + 3 // more than the relay's ring

	t.Run("pinning", func(t *testing.T) {
		within, beyond := takeBuffer(t, a.HostBuffer, 390*tensor.MiB), takeBuffer(t, b.HostBuffer, 20*tensor.MiB)
		if !isPinned(within) || isPinned(beyond) {
			t.Errorf("pinned within the budget: %v, beyond it: %v", isPinned(within), isPinned(beyond))
		}
		copyThrough(t, b, beyond, takeBuffer(t, b.Buffer, beyond.Bytes()), takeBuffer(t, b.HostBuffer, beyond.Bytes()))
	})
	t.Run("copies", func(t *testing.T) {
		enginetest.Peers(t, a, b)
		copyThrough(t, a, takeBuffer(t, b.HostBuffer, n), takeBuffer(t, b.Buffer, n), takeBuffer(t, a.Buffer, n), takeBuffer(t, b.Buffer, n), takeBuffer(t, a.HostBuffer, n))
	})
	t.Run("refused pinning", func(t *testing.T) {
		pc.Set("pin_mib=1")
		refused := takeBuffer(t, a.HostBuffer, 20*tensor.MiB)
		copyThrough(t, a, refused, takeBuffer(t, a.Buffer, refused.Bytes()), takeBuffer(t, a.HostBuffer, refused.Bytes()))
		if m := a.(engine.Pinner).Pinned(); isPinned(refused) || m.Budget != m.Used+10*tensor.MiB || len(pc.Calls("pin refused")) != 1 {
			t.Errorf("%+v after %q", m, pc.Calls("pin refused"))
		}
		if !strings.Contains(log.String(), "--disable-pinned-memory") || strings.Contains(log.String(), "ulimit") {
			t.Errorf("no advice for Windows in %s", &log)
		}
	})
	t.Run("one worker is lost", func(t *testing.T) {
		near, far := takeBuffer(t, a.Buffer, n), takeBuffer(t, b.Buffer, n)
		worker, _ := os.FindProcess(b.(engine.Supervised).WorkerPID())
		freezetest.Process(t, worker.Pid)
		copied := a.Copy(near, 0, far, 0, n)
		if err := worker.Kill(); err != nil {
			t.Fatal(err)
		}
		if err := a.Wait(t.Context(), copied); !errors.Is(err, engine.ErrLost) || a.(engine.Supervised).Err() != nil {
			t.Fatalf("the copy: %v; the other worker: %v", err, a.(engine.Supervised).Err())
		}
		b := openDevice(t, e, "cuda:1")
		copyThrough(t, a, takeBuffer(t, a.HostBuffer, 64), takeBuffer(t, b.Buffer, 64), takeBuffer(t, a.HostBuffer, 64))
	})
}

func TestLastBufferReturnsTheCacheToTheDriver(t *testing.T) {
	s := openDevice(t, torchtest.NewPC(t, "linux rtx3060").Engine(torch.Config{Threads: 1}), "cuda:0")
	readFree := func() tensor.Bytes {
		m, err := s.(engine.MemoryReader).ReadMemory(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		return m.Free
	}
	before := readFree()
	takeBuffer(t, s.Buffer, 8*tensor.MiB).Free()
	for deadline := time.Now().Add(time.Minute); readFree() < before; backoff.Sleep(t.Context(), 20*time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatalf("%v are free, want %v", readFree(), before)
		}
	}
}
