// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package torch is the GPU engine. It runs PyTorch in a Python worker process, with the same code
// for CUDA, ROCm, XPU, MPS and the CPU (docs/guides/gpus.md).
//
// The commands and the benchmarks import this package. It must not import the wire types, the
// store, the transport or placement. An Engine owns one worker for all devices of the node, or one
// for each GPU, and starts them on first use. If a worker dies, its sessions are lost, and Open
// starts a new one. It does so after StopIdleWorkers too. Close ends the processes and joins all
// goroutines.
//
// # The worker
//
// The worker's source is sent over standard input, so none of it is on disk. It knows no model
// architecture. It receives a graph with resolved shapes and generates straight-line Python for it.
// It also checks and computes recorded graphs.
//
// The connection is a socket pair on Linux, and loopback TCP with a random secret elsewhere.
// Messages are size-limited JSON after a four-byte length, never pickle. Tensors pass through
// shared memory: an anonymous file on Linux, and a named section or a temporary file elsewhere.
//
// Commands are asynchronous. On a GPU, one thread feeds a compute stream and a copy stream, and
// reports progress from events. It sleeps while it waits for long work. It polls for copies below
// 32 MB, on which other members may be waiting. On MPS one thread does everything, because a second
// thread crashes PyTorch.
//
// # Memory
//
// Weights are packed row-major in the compute data type, or in the type that a recorded graph
// declares. Each is aligned to 256 bytes, because cuBLAS chooses kernels by alignment. All stored
// formats are dequantised on the device, to values that are bit-identical to the native engine's.
//
// For a GPU with unified memory, the system's count of free memory is used, because the driver's
// count omits the file cache.
//
// On the CPU, the worker keeps freed memory and asks for huge pages to avoid page faults in every
// block.
//
// # Determinism
//
// Autotuning, TF32 and torch.compile are off, one stream computes, and the attention kernel is
// pinned. MKL is configured to ignore memory alignment. The attention kernel math runs in parts of
// about 128 MB. On GPUs without bf16, activations are scaled by powers of two to fit the range of
// f16.
//
// In the test for batch invariance, the operands of 16-bit layers cancel each other, so that
// another order of summation shows in nearly every result. If only attention over a subset of the
// heads differs, members exchange keys and values instead of heads. Keys and values pass through
// pinned RAM on the copy stream, in parallel with computing.
//
// Tensor-parallel ranks use peer copies instead of collectives. When all ranks have finished an
// operation, each copies the others' columns in its compute stream.
//
// Int8 layers quantise activations with operations that every device rounds alike. They multiply
// with torch._int_mm on NVIDIA and AMD GPUs that have it. Elsewhere, float32 products over 1024
// columns at a time give the same exact sums. Activations are processed in parts, so temporary
// memory stays below 128 MB.
//
// # Fused kernels
//
// No scale of a fused linear layer depends on other rows, and inputs with few rows are padded.
// Sequence parallelism therefore keeps bit-identical output, and its test for batch invariance uses
// the same kernels. A kernel allocates its result and the input's codes beside the stage's buffers,
// and the device's account includes both.
//
// norm=kitchen computes each rotary embedding with one kernel. It also fuses a norm into the
// modulation or rotary embedding that is its only use. The same norms are fused with every split.
//
// The tests use comfy-kitchen's CPU back end, and stand-ins for the mxfp8 and nvfp4 products and
// for 8-bit attention.
package torch

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/model/tensor"
)

// Config of an Engine.
type Config struct {
	Python  string // the interpreter whose PyTorch is used; Find finds one
	Threads int    // of the CPU device; 0: all
	// Memory is what sessions may take of a device, HostMemory what they may
	// take of the host beside a device of its own memory; 0: no limit.
	Memory, HostMemory tensor.Bytes
	// Limits are instead of Memory on the devices that it names.
	Limits map[engine.DeviceID]tensor.Bytes
	// Host is instead of HostMemory, and is the CPU device's account: RAM that the
	// engine shares with others. May be nil.
	Host *engine.Account
	// Only names the one device to offer; "" offers all.
	Only engine.DeviceID
	// Attention pins the kernels of scaled dot products on a GPU: flash,
	// efficient, cudnn, math; "" or auto: what is fastest on these GPUs.
	Attention string
	Log       *slog.Logger // may be nil

	// Pinned is the budget for page-locked RAM. 0 selects the system's default, and NoPinning none.
	Pinned tensor.Bytes
	// Workers is single, per-gpu (a process for each NVIDIA GPU), or auto or "" (per-gpu on Windows).
	Workers string

	// Patience stretches every deadline on the worker; 0 is 1.
	Patience float64

	// More are modules of the worker that may use its own, for tests: the last
	// one's main is run.
	More []Module

	visible string // CUDA_VISIBLE_DEVICES of a GPU's own worker
}

// Module is a Python module.
type Module struct{ Name, Text string }

// Engine is PyTorch on this node.
type Engine struct {
	cfg   Config
	host  *engine.Account
	pins  pinBudget
	idle  idleState
	split atomic.Bool // each GPU has its own worker

	mu     sync.Mutex
	worker *worker                 // the common one, which sees all devices
	perGPU []hostedDevice          // all devices; nil unless split
	starts map[string]*workerStart // by Config.visible
	closed bool
}

var _ engine.Engine = (*Engine)(nil)

// attentions are the kernels that can be pinned.
func attentions() []string { return []string{"auto", "flash", "efficient", "cudnn", "math"} }

// New checks the configuration; the worker starts with the first call.
func New(cfg Config) (*Engine, error) {
	if cfg.Python == "" {
		return nil, errors.New("the torch engine needs a Python with PyTorch: set agent.torch.python")
	}
	if cfg.Threads <= 0 {
		cfg.Threads = runtime.GOMAXPROCS(0)
	}
	if cfg.Patience <= 0 {
		cfg.Patience = 1
	}
	if cfg.Log == nil {
		cfg.Log = slog.New(slog.DiscardHandler)
	}
	if cfg.Attention == "" {
		cfg.Attention = "auto"
	}
	known := false
	for _, a := range attentions() {
		known = known || a == cfg.Attention
	}
	if !known {
		return nil, fmt.Errorf("agent.torch.attention %q is unknown: one of %s", cfg.Attention, strings.Join(attentions(), ", "))
	}
	cfg.Workers = cmp.Or(cfg.Workers, workersAuto)
	if !slices.Contains([]string{workersAuto, workersSingle, workersPerGPU}, cfg.Workers) {
		return nil, fmt.Errorf("agent.torch.workers %q is unknown: one of auto, single, per-gpu", cfg.Workers)
	}
	host := cfg.Host
	if host == nil {
		host = engine.NewAccount(cfg.HostMemory, "raise agent.memory or keep fewer blocks in host memory")
	}
	return &Engine{cfg: cfg, host: host}, nil
}

// Limited is the same worker with another Memory.
func (e *Engine) Limited(memory tensor.Bytes) engine.Engine { return &limited{e, memory} }

type limited struct {
	*Engine
	memory tensor.Bytes
}

func (l *limited) Open(ctx context.Context, id engine.DeviceID) (engine.Session, error) {
	return l.open(ctx, id, l.memory)
}

// startFor is how long a worker may take from its start to its hello: reading
// PyTorch's libraries from a slow disk takes most of it.
const startFor = 3 * time.Minute

// running returns the common worker, and starts it if it does not run.
func (e *Engine) running(ctx context.Context) (*worker, error) {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.ensureWorker(ctx, &e.worker, "")
}

// Devices lists the GPUs that this PyTorch sees and has code for, then the CPU.
func (e *Engine) Devices(ctx context.Context) ([]engine.Device, error) {
	all, err := e.listKnownDevices(ctx)
	if err != nil {
		return nil, err
	}
	var out []engine.Device
	for _, d := range all {
		if d.Lacks == "" && (e.cfg.Only == "" || string(e.cfg.Only) == d.ID) {
			out = append(out, e.device(d.worker, d.helloDevice))
		}
	}
	slices.SortStableFunc(out, func(a, b engine.Device) int {
		switch {
		case a.Unified == b.Unified:
			return 0
		case a.Unified:
			return 1
		}
		return -1
	})
	return out, nil
}

// Lost is closed when the running worker has ended; nil when none runs.
func (e *Engine) Lost() <-chan struct{} {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.worker == nil {
		return nil
	}
	return e.worker.gone
}

func (e *Engine) device(w *worker, d helloDevice) engine.Device {
	out := engine.Device{
		ID: engine.DeviceID(d.ID), UUID: d.UUID, Model: d.Name, Memory: tensor.Bytes(d.Memory), ISA: d.Arch, Kind: d.Kind,
		Unified: d.Kind == "cpu", Shared: d.Shared, Integrated: d.Shared || d.Integrated, RecordingVersion: w.hello.Recording,
		RecordedClassSuffix: d.RecordedSuffix, EmulatedDTypes: d.Emulated,
	}
	out.Pages = !out.InRAM() && (w.hello.System == systemWindows || w.hello.System == systemWSL)
	if d.Kind == "cpu" {
		out.Threads, out.Memory = e.cfg.Threads, e.cfg.Memory
	}
	for _, t := range []tensor.DType{tensor.F32, tensor.BF16, tensor.F16} {
		// A CPU is too slow in f16 to be calibrated and planned for it. It still compiles such programs, for verify.
		if d.DTypes[t.String()] != "" && (t != tensor.F16 || d.Kind != "cpu") {
			out.DTypes = append(out.DTypes, t)
		}
	}
	out.Class = func(t tensor.DType) string {
		attention := d.DTypes[t.String()]
		if attention == "" {
			return ""
		}
		// torch/<version>+<runtime>/<device name>/<dtype>/<attention>
		c := fmt.Sprintf("torch/%s+%s/%s/%s/%s", w.hello.Torch, w.hello.Runtime, className(d), strings.ToLower(t.String()), attention)
		if d.Kind == "cpu" {
			c += fmt.Sprintf("/t%d", e.cfg.Threads)
		}
		if d.Kind == "cuda" {
			c += workspace()
		}
		return c
	}
	return out
}

// workspace names memory that cuBLAS was given by the environment: it chooses kernels by that,
// and with little makes no products in parts, whose sums depend on the number of rows.
func workspace() (class string) {
	for _, name := range []string{"CUBLAS_WORKSPACE_CONFIG", "CUBLASLT_WORKSPACE_SIZE"} {
		if v := os.Getenv(name); v != "" {
			class += "/ws" + strings.ReplaceAll(v, ":", "-")
		}
	}
	return class
}

// className is a device's name as a part of a class; a CPU's instruction set
// chooses its kernels and so belongs to it.
func className(d helloDevice) string {
	name := d.Name
	if d.Kind == "cpu" {
		name += " " + d.Arch
	}
	return strings.NewReplacer(" ", "-", "/", "-", ",", "").Replace(name)
}

// Open opens a device; its first session makes the worker take the memory that
// PyTorch's libraries keep.
func (e *Engine) Open(ctx context.Context, id engine.DeviceID) (engine.Session, error) {
	limit, named := e.cfg.Limits[id]
	if !named {
		limit = e.cfg.Memory
	}
	return e.open(ctx, id, limit)
}

func (e *Engine) open(ctx context.Context, id engine.DeviceID, limit tensor.Bytes) (engine.Session, error) {
	if err := e.checkListedMemory(ctx, id); err != nil {
		return nil, err
	}
	defer e.idle.beginOpen()()
	all, err := e.listDevices(ctx)
	if err != nil {
		return nil, err
	}
	var names []string
	for _, d := range all {
		switch {
		case d.ID != string(id):
			names = append(names, d.ID)
		case d.Lacks != "":
			return nil, archError(e.cfg.Python, d.worker.hello, d.helloDevice)
		default:
			w, err := e.workerOf(ctx, d)
			if err != nil {
				return nil, err
			}
			return newSession(ctx, e, w, e.device(w, d.helloDevice), limit)
		}
	}
	return nil, fmt.Errorf("device %q is not there: PyTorch sees %s", id, strings.Join(names, ", "))
}

// Close ends the workers and all sessions with them.
func (e *Engine) Close() error {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.closed = true
	for visible := range e.starts {
		e.abortStart(visible)
	}
	for _, d := range e.perGPU {
		d.worker.end(errClosed)
	}
	if e.worker != nil {
		e.worker.end(errClosed)
		e.worker = nil
	}
	return nil
}
