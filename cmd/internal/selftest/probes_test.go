// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package selftest

import (
	"context"
	"errors"
	"fmt"
	"math"
	"strings"
	"testing"
	"time"

	"github.com/distorch/distorch/agent/catalog"
	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/agent/diagnose"
	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/native"
	"github.com/distorch/distorch/agent/engine/sim"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/agent/trial"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/verify"
)

func TestAssess(t *testing.T) {
	const gb = tensor.GB
	python := device.Process{Name: "Python.exe"}
	agent := &diagnose.Facts{Agent: &diagnose.Agent{Devices: []diagnose.AgentDevice{{UUID: "GPU-1", Announced: 22 * gb}}}}
	off := &diagnose.Facts{Off: []string{"cuda:0"}, Torch: &diagnose.Torch{Devices: []diagnose.TorchDevice{{ID: "cuda:0", UUID: "GPU-1"}}}}
	for name, c := range map[string]struct {
		used         tensor.Bytes
		processes    []device.Process
		utilisation  int
		facts        *diagnose.Facts
		shared, skip string
	}{
		"a desktop":            {used: gb, processes: []device.Process{{Name: "dwm.exe"}}, facts: &diagnose.Facts{}},
		"an idle agent":        {used: gb, processes: []device.Process{python}, facts: agent},
		"an idle ComfyUI":      {used: gb, processes: []device.Process{python}, facts: &diagnose.Facts{}, shared: "ComfyUI"},
		"an agent and ComfyUI": {used: gb, processes: []device.Process{python, python}, facts: agent, shared: "ComfyUI"},
		"a loaded model":       {used: 12 * gb, facts: agent, shared: "hold 12.0 GB"},
		"a full GPU":           {used: 23 * gb, facts: agent, skip: "only 1.0 GB of 24.0 GB is free"},
		"a running prompt":     {used: gb, utilisation: 98, facts: agent, skip: "98 % busy"},
		"turned off":           {used: gb, facts: off, skip: "turns it off"},
	} {
		g := device.GPU{MemoryTotal: 24 * gb, MemoryUsed: c.used, MemoryFree: 24*gb - c.used, Processes: c.processes}
		gpu, skip := assess(engine.Device{ID: "cuda:0", UUID: "GPU-1"}, g, c.utilisation, c.facts)
		if !matches(gpu.SharedWith, c.shared) || !matches(skip, c.skip) || (gpu.Announced == 22*gb) != (c.facts == agent) {
			t.Errorf("%s: %+v, skipped because %q", name, gpu, skip)
		}
	}
}

// matches reports whether got contains want, and is empty if want is.
func matches(got, want string) bool {
	return strings.Contains(got, want) && (got == "") == (want == "")
}

func TestJudgeGolden(t *testing.T) {
	good := verify.Record{Case: "wan", Output: "out", DType: "f32", Error: 1e-6, Tolerance: 1e-5, Digest: "a"}
	wrong, unstable, failed := good, good, good
	wrong.Error, unstable.Digest, failed.Failure = 0.5, "b", "worker lost"
	for want, second := range map[string]verify.Record{
		"ok 1 cases ran twice with bit-identical output; largest error 1.0e-06 in f32": good,
		"broken wan in f32 is wrong": wrong, "broken wan in f32 gave two different results": unstable, "wan: worker lost": failed,
	} {
		f, _, err := judgeGolden(1, []verify.Record{good}, []verify.Record{second})
		requireLines(t, fmt.Sprintf("%s %s %v", f.Severity, f.Text, err), want)
	}
}

func TestJudgeRecorded(t *testing.T) {
	good, nan := []float32{1, -2.001}, []float32{float32(math.NaN()), -2}
	for want, passes := range map[string][2][]float32{
		"ok a VAE ran twice with bit-identical output; it differs from the CPU's by 5.0e-04 in f16": {good, good},
		"broken a VAE in f16 differs from the CPU's output by 0.5":                                  {{0, -2}, good},
		"broken a VAE in f16 differs from the CPU's output by NaN":                                  {nan, nan},
		"broken a VAE in f16 gave two different results":                                            {good, {1, -2}},
	} {
		f, _ := judgeRecorded("a VAE", []float32{1, -2}, []recordedRun{{tensor.F16, passes}})
		requireLines(t, fmt.Sprintf("%s %s", f.Severity, f.Text), want)
	}
}

func TestJudgeCodec(t *testing.T) {
	for want, r := range map[string]trial.CodecResult{
		"ok the unfused state codec is bit-identical":                  {SharesAreEqual: true},
		"ok the unfused state codec differs from the CPU's by 1.0e-03": {SharesAreEqual: true, RelativeError: 1e-3},
		"broken the state codec is faulty: its output differs":         {SharesAreEqual: true, RelativeError: math.NaN()},
		"broken the state codec is faulty: its output depends":         {},
		"broken the state codec is faulty: it leaks":                   {SharesAreEqual: true, MemoryFault: "it leaks"},
	} {
		f, _ := judgeCodec(r)
		requireLines(t, fmt.Sprintf("%s %s", f.Severity, f.Text), want)
	}
}

// fullEngine is an engine whose sessions have no memory, and report that in unusual words.
type fullEngine struct{ engine.Engine }

type fullSession struct{ engine.Session }

type rewordedError struct{ error }

func (rewordedError) Error() string   { return "other words" }
func (e rewordedError) Unwrap() error { return e.error }

func (e fullEngine) Open(ctx context.Context, id engine.DeviceID) (engine.Session, error) {
	s, err := e.Engine.Open(ctx, id)
	return fullSession{s}, err
}

func (fullSession) Buffer(tensor.Bytes) (engine.Buffer, error) {
	return nil, rewordedError{engine.ErrNoMemory}
}

func TestGoldenCasesReportAFullGPU(t *testing.T) {
	e, err := native.New(native.Config{Threads: 1})
	if err != nil {
		t.Fatal(err)
	}
	devices, err := e.Devices(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	g := &oneGPU{Engine: fullEngine{e}, GPU: GPU{ID: devices[0].ID}, device: devices[0]}
	var got error
	probe := func(ctx context.Context, req Request, out *Reporter) error {
		got = runGoldenCases(ctx, g, req, out)
		return nil
	}
	if err := runProbe(t.Context(), probe, Request{Scratch: t.TempDir(), Timeout: time.Hour}, new(recorder).send); err != nil || !errors.Is(got, engine.ErrNoMemory) {
		t.Errorf("got %v and %v, want ErrNoMemory", got, err)
	}
}

func TestJudgePaging(t *testing.T) {
	for want, slowest := range map[string]float64{"ok filled to the announced 8.0 GB, the slowest block takes 12 ms": 0.012, "9.0 times as long: the driver is paging": 0.09} {
		f, _ := judgePaging("cuda:0", 8*tensor.GB, 8*tensor.GB, 0.01, []float64{slowest, 0.01}, nil)
		requireLines(t, fmt.Sprintf("%s %s", f.Severity, f.Text), want)
	}
	f, _ := judgePaging("cuda:0", 7*tensor.GB, 8*tensor.GB, 0.01, nil, engine.ErrNoMemory)
	requireLines(t, fmt.Sprintf("%s %s %s", f.Severity, f.Text, f.Mend), "warning it cannot be filled to the free 7.0 GB of the announced 8.0 GB", "cuda:0 reserve=")
}

func TestPinningGoal(t *testing.T) {
	const gb = tensor.GB
	qwen := catalog.Entry{Path: "/models/qwen.safetensors", Stamp: catalog.Stamp{Bytes: 41e9}}
	for want, goal := range map[string]pinningGoal{
		"ok pinned the 20.0 GB that a plan for qwen.safetensors needs": choosePinningGoal(qwen, 24*gb, 60*gb, engine.PinnedMemory{}, false),
		"ok pinned the 12.0 GB that plans may pin here":                choosePinningGoal(qwen, 24*gb, 30*gb, engine.PinnedMemory{Budget: 12 * gb, Limited: true}, false),
		"ok pinned the 1.1 GB that a plan without offloading needs":    choosePinningGoal(catalog.Entry{}, 24*gb, 0, engine.PinnedMemory{}, false),
		"skipped pinned only 8.0 GB of the 20.0 GB":                    choosePinningGoal(qwen, 24*gb, 10*gb, engine.PinnedMemory{}, false),
		"skipped pinned only 1.1 GB of the 20.0 GB":                    choosePinningGoal(qwen, 24*gb, 60*gb, engine.PinnedMemory{}, true),
	} {
		f := judgePinning(goal, goal.limit, false, true)
		requireLines(t, fmt.Sprintf("%s %s", f.Severity, f.Text), want)
	}
}

// recorder collects what probes report.
type recorder struct {
	results    []Result
	machine    Machine
	heartbeats int
}

func (r *recorder) send(m message) {
	if m == (message{}) {
		r.heartbeats++
	}
	if m.Result != nil {
		r.results = append(r.results, *m.Result)
	}
	if m.Machine != nil {
		r.machine = *m.Machine
	}
}

func TestReportKernels(t *testing.T) {
	all, size := kernels.Candidates(), trial.VideoSize()
	var r recorder
	ran := reportKernels([]trial.Result{
		{Trial: kernels.Trial{Kernel: all[0], DType: "bf16", Library: "lib", Speedup: 3}, Size: size, Seconds: 0.002, TempBytes: tensor.GB},
		{Trial: kernels.Trial{Kernel: all[1], DType: "bf16", Reason: "slow", Slower: true, Speedup: 0.5}, Size: trial.ImageSize(), Seconds: 1, Transient: true},
		{Trial: kernels.Trial{Kernel: all[2], DType: "bf16", Reason: "not installed"}},
		{Trial: kernels.Trial{Kernel: all[3], DType: "bf16", Reason: "not installed"}},
		{Trial: kernels.Trial{Kernel: all[4], DType: "bf16", Reason: "not tried yet"}, Transient: true},
	}, size, "video", nil, &Reporter{CheckKernel, "cuda:0", r.send})
	requireLines(t, show(r.results),
		fmt.Sprintf("ok kernel cuda:0: %v at video size: 2 ms, 3.00 times as fast as the reference, peak 1.0 GB (lib)", all[0]),
		fmt.Sprintf("note kernel cuda:0: %v at 4096 tokens (video size does not fit)", all[1]),
		fmt.Sprintf("note kernel cuda:0: at video size, %v, %v left out: not installed", all[2], all[3]),
		fmt.Sprintf("skipped kernel cuda:0: %v at video size: too little", all[4]))
	if len(ran) != 2 {
		t.Errorf("the kernels that ran are %v", ran)
	}
}

// corrupting is a session whose copies lose their last byte.
type corrupting struct{ engine.Session }

func (s corrupting) Fetch(dst engine.Buffer, dstOffset tensor.Bytes, src engine.Buffer, srcOffset, n tensor.Bytes, after ...engine.Event) engine.Event {
	return s.Session.Fetch(dst, dstOffset, src, srcOffset, n-8, after...)
}

func TestCopyThroughFindsCorruption(t *testing.T) {
	e, err := sim.New(sim.Config{Host: engine.NewAccount(0, ""), Devices: []sim.Device{{Name: "sim:0", Memory: tensor.GB, H2D: 1e12, D2H: 1e12, Peer: 1e12}}})
	if err != nil {
		t.Fatal(err)
	}
	s, err := e.Open(t.Context(), "sim:0")
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	for want, route := range map[bool]engine.Session{true: s, false: corrupting{s}} {
		if intact, err := copyThrough(t.Context(), s.HostBuffer, route); intact != want || err != nil {
			t.Errorf("intact is %v, want %v: %v", intact, want, err)
		}
	}
}

// TestProbesOnPyTorch runs the probes on the stand-in for a Windows PC whose driver pins little RAM.
func TestProbesOnPyTorch(t *testing.T) {
	pc := torchtest.NewPC(t, "windows rtx3060 memory_mib=2048 pin_mib=400")
	pc.AddToPath()
	cfg := config.Default()
	cfg.DataDir, cfg.Agent.Torch.Python, cfg.Agent.Threads = t.TempDir(), pc.Python, 1
	p := &Prober{Config: &cfg}
	defer p.Close()
	r := &recorder{machine: Machine{ViaAgent: true, Facts: &diagnose.Facts{Torch: &diagnose.Torch{}}}}
	run := func(probe string, want ...string) {
		t.Helper()
		req := Request{Probe: probe, Machine: r.machine, Scratch: t.TempDir(), Timeout: time.Hour}
		if r.results = nil; len(r.machine.GPUs) > 0 {
			req.GPU = r.machine.GPUs[0]
		}
		if err := runProbe(t.Context(), p.Probes()[probe], req, r.send); err != nil {
			t.Fatalf("%s: %v", probe, err)
		}
		requireLines(t, show(r.results), want...)
	}
	pc.Set("busy_percent=97")
	run(CheckTorch, "skipped torch cuda:0: NVIDIA GeForce RTX 3060 is not tested: it is 97 % busy")
	pc.Set("busy_percent=0")
	run(CheckTorch, "ok torch cuda:0: NVIDIA GeForce RTX 3060")
	r.machine.GPUs[0].SharedWith = "" // it has found the worker of the first call
	run(CheckGolden, "ok golden cuda:0: 5 cases ran twice", " in f32, ", " in bf16")
	run(CheckRecorded, "ok recorded cuda:0: a convolutional model ran twice", "ok recorded cuda:0: a VAE decoder ran twice", " in f16")
	run(CheckCodec, "ok codec cuda:0: the unfused state codec is bit-identical to the CPU's")
	run(CheckTransfer, "checksums match")
	run(CheckPinning, "warning pinning cuda:0: the driver refused to pin more than ")
	run(CheckLending, "ok lending cuda:0: the demo model lent ")
	run(CheckRecovery, "ok recovery cuda:0: a killed worker was replaced")
	pc.Set("compute=0")
	run(CheckBlock, "a FLUX.1 block at 1024x1024 takes ", "filled to the announced ")
	if r.heartbeats == 0 {
		t.Error("filling the GPU sent no heartbeat")
	}
	pc.Set("held_mib=1900")
	run(CheckLending, "skipped lending cuda:0: another program has filled the GPU")
}

func TestForecastCoversOneBlock(t *testing.T) {
	flux, err := fluxProgram(tensor.BF16)
	if err != nil {
		t.Fatal(err)
	}
	cost := flux.Runs[0].Block.Cost
	want := float64(cost.LinearFLOPs)/1e14 + float64(cost.AttentionFLOPs)/5e13 + float64(cost.MovedBytes)/1e12
	if got, err := forecastFirstBlock(flux, placement.Rate{Linear: 1e14, Attention: 5e13}, 1e12); err != nil || math.Abs(got/want-1) > 0.01 {
		t.Errorf("got %g s and %v, want %g s", got, err, want)
	}
}
