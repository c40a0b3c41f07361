// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package selftest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"

	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/agent/diagnose"
	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/cmd/internal/assemble"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/model/tensor"
)

const (
	// minFreeMemory covers the driver's context and the small probes, and leaves as much again.
	minFreeMemory = 1500 * tensor.MB
	// busyPercent is the utilisation from which a GPU counts as working for another program.
	busyPercent = 60
)

// Prober runs the probes that need PyTorch. It must be closed.
type Prober struct {
	Config  *config.Config
	Version string

	mu     sync.Mutex // Close may run during a probe
	torch  *torch.Engine
	closed bool
}

// Probes returns the probes by name.
func (p *Prober) Probes() map[string]Probe {
	return map[string]Probe{
		CheckTorch:    p.findGPUs,
		CheckGolden:   p.onGPU(runGoldenCases),
		CheckRecorded: p.onGPU(runRecordedModels),
		CheckCodec:    p.onGPU(checkCodec),
		CheckBlock:    p.onGPU(p.timeFluxBlock),
		CheckTransfer: p.onAllGPUs(checkTransfers),
		CheckPinning:  p.onAllGPUs(p.checkPinning),
		CheckLending:  p.onGPU(checkLending),
		CheckRecovery: p.onGPU(checkRecovery),
		CheckKernel:   p.tryKernels,
		CheckVideo:    p.tryKernels,
	}
}

// Close ends the PyTorch workers.
func (p *Prober) Close() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed = true; p.torch == nil {
		return nil
	}
	return p.torch.Close()
}

// startEngine returns the engine, and starts it first if necessary. Unless the configuration names a
// Python, it uses the one that the first probe found, which is the running agent's.
func (p *Prober) startEngine(ctx context.Context, m Machine, out *Reporter) (*torch.Engine, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed {
		return nil, context.Canceled
	}
	if p.torch != nil {
		return p.torch, nil
	}
	cfg := *p.Config
	if t := m.Facts.Torch; t.UsableGPUs() > 0 && !namesPython(&cfg) {
		cfg.Agent.Torch.Python = t.Python
	}
	out.Begin("starting PyTorch")
	var err error
	p.torch, err = assemble.TorchEngine(ctx, &cfg)
	return p.torch, err
}

// namesPython reports whether the user has chosen a Python or a ComfyUI.
func namesPython(cfg *config.Config) bool {
	return slices.ContainsFunc([]string{"agent.torch.python", "agent.torch.comfyui"}, func(key string) bool {
		return slices.Contains([]string{"flag", "environment", "file"}, cfg.Origin(key).Source)
	})
}

// findGPUs starts PyTorch under this account, and selects the GPUs that can be tested without
// disturbing their users.
func (p *Prober) findGPUs(ctx context.Context, req Request, out *Reporter) error {
	m := req.Machine
	if reason := whyNoPyTorch(m); reason != "" {
		out.Skip("%s", reason)
		return nil
	}
	out.Begin("asking the driver about the GPUs")
	listed, utilisation := device.Discover(ctx, device.Options{Processes: true}).GPUs, device.Utilisation(ctx)
	e, err := p.startEngine(ctx, m, out)
	var devices []engine.Device
	if err == nil {
		devices, err = e.Devices(ctx)
	}
	if err != nil {
		out.Add(diagnose.Finding{Severity: Skipped, Text: "PyTorch does not start under this account: " + err.Error()}, nil)
		return nil
	}
	devices = slices.DeleteFunc(devices, func(d engine.Device) bool { return d.Kind == "cpu" })
	if m.SeenGPUs = len(devices); len(devices) == 0 {
		out.Skip("PyTorch sees no GPU under this account")
	}
	for _, d := range devices {
		var g device.GPU
		if i := slices.IndexFunc(listed, func(g device.GPU) bool { return g.UUID != "" && strings.EqualFold(g.UUID, d.UUID) }); i >= 0 {
			g = listed[i]
		}
		gpu, skip := assess(d, g, utilisation[g.UUID], m.Facts)
		if skip != "" {
			out.Add(diagnose.Finding{Severity: Skipped, Subject: string(d.ID), Text: d.Model + " is not tested: " + skip}, nil)
			continue
		}
		m.GPUs = append(m.GPUs, gpu)
		text := fmt.Sprintf("%s, %v; %s", d.Model, d.Memory, d.Class(computeDType(d)))
		if gpu.SharedWith != "" {
			text += "; " + gpu.SharedWith + ", so the tests take at most half of the free memory"
		}
		out.Add(diagnose.Finding{Severity: diagnose.OK, Subject: string(d.ID), Text: text}, nil)
	}
	out.Update(m)
	return nil
}

// whyNoPyTorch returns the reason not to start PyTorch, or "". An agent's result does not count,
// because PyTorch may work under this account.
func whyNoPyTorch(m Machine) string {
	switch f := m.Facts; {
	case f == nil:
		return "the machine could not be examined"
	case f.Torch == nil:
		return "this machine has no GPU"
	case m.ViaAgent:
	case f.Torch.Problem != "":
		return "no usable PyTorch was found; see above"
	case f.Torch.UsableGPUs() == 0:
		return "PyTorch sees no GPU; see above"
	}
	return ""
}

// assess decides how a GPU may be tested. g is the driver's view of it, or zero. skip is the reason
// not to touch it at all.
func assess(d engine.Device, g device.GPU, utilisation int, f *diagnose.Facts) (gpu GPU, skip string) {
	gpu.ID = d.ID
	own, agentUsesIt := f.Agent.Device(d.UUID)
	gpu.Announced = own.Announced
	programs := pythonProcesses(g)
	switch known := g.MemoryUsed+g.MemoryFree > 0; {
	case f.IsOff(d.UUID):
		return gpu, "agent.devices turns it off"
	case utilisation >= busyPercent:
		return gpu, fmt.Sprintf("it is %d %% busy; run the test when ComfyUI and the cluster are idle", utilisation)
	case known && g.MemoryFree < min(minFreeMemory, g.MemoryTotal/4):
		return gpu, fmt.Sprintf("only %v of %v is free; unload ComfyUI's and the cluster's models, or close the program that uses it", g.MemoryFree, g.MemoryTotal)
	case known && g.MemoryUsed > max(2500*tensor.MB, g.MemoryTotal/8):
		gpu.SharedWith = fmt.Sprintf("other programs or loaded models hold %v", g.MemoryUsed)
	case programs > 1 || programs == 1 && !agentUsesIt: // an idle agent has one worker on the GPU
		gpu.SharedWith = "ComfyUI or another Python program uses it"
	}
	return gpu, ""
}

// pythonProcesses counts the processes on a GPU that may be a ComfyUI or a PyTorch worker.
func pythonProcesses(g device.GPU) (n int) {
	for _, p := range g.Processes {
		if strings.Contains(strings.ToLower(p.Name), "python") {
			n++
		}
	}
	return n
}

// computeDType returns the dtype in which models run on a device.
func computeDType(d engine.Device) tensor.DType {
	for _, t := range []tensor.DType{tensor.BF16, tensor.F16} {
		if slices.Contains(d.DTypes, t) {
			return t
		}
	}
	return tensor.F32
}

// oneGPU is an engine that offers a single device.
type oneGPU struct {
	engine.Engine
	GPU
	device engine.Device
	last   engine.Session // the latest that was opened
}

// Devices implements engine.Engine.
func (g *oneGPU) Devices(context.Context) ([]engine.Device, error) {
	return []engine.Device{g.device}, nil
}

// Open implements engine.Engine. On a shared GPU the session gets half of the free memory.
func (g *oneGPU) Open(ctx context.Context, _ engine.DeviceID) (engine.Session, error) {
	s, err := g.Engine.Open(ctx, g.ID)
	if err != nil {
		return nil, err
	}
	if r, ok := s.(engine.MemoryReader); ok && g.SharedWith != "" {
		m, err := r.ReadMemory(ctx)
		if err == nil {
			err = r.SetLimit(ctx, m.Available/2)
		}
		if err != nil {
			return nil, errors.Join(err, s.Close())
		}
	}
	g.last = s
	return s, nil
}

// selectGPUs returns an engine for each of the GPUs.
func (p *Prober) selectGPUs(ctx context.Context, m Machine, gpus []GPU, out *Reporter) (selected []*oneGPU, err error) {
	e, err := p.startEngine(ctx, m, out)
	if err != nil {
		return nil, err
	}
	devices, err := e.Devices(ctx)
	for _, gpu := range gpus {
		i := slices.IndexFunc(devices, func(d engine.Device) bool { return d.ID == gpu.ID })
		if i < 0 {
			return nil, cmp.Or(err, fmt.Errorf("PyTorch no longer sees %s", gpu.ID))
		}
		selected = append(selected, &oneGPU{Engine: e, GPU: gpu, device: devices[i]})
	}
	return selected, nil
}

// onGPU adapts a test of one GPU.
func (p *Prober) onGPU(test func(context.Context, *oneGPU, Request, *Reporter) error) Probe {
	return func(ctx context.Context, req Request, out *Reporter) error {
		gpus, err := p.selectGPUs(ctx, req.Machine, []GPU{req.GPU}, out)
		if err != nil {
			return err
		}
		return skipIfFull(test(ctx, gpus[0], req, out), out)
	}
}

// onAllGPUs adapts a test that needs a session on every GPU at the same time.
func (p *Prober) onAllGPUs(test func(context.Context, []engine.Session, Request, *Reporter) error) Probe {
	return func(ctx context.Context, req Request, out *Reporter) error {
		gpus, err := p.selectGPUs(ctx, req.Machine, req.Machine.GPUs, out)
		if err != nil {
			return err
		}
		var sessions []engine.Session
		for _, g := range gpus {
			out.Begin("opening " + string(g.ID))
			s, err := g.Open(ctx, g.ID)
			if err != nil {
				return skipIfFull(err, out)
			}
			defer s.Close() //nolint:errcheck // the next probe notices a lost worker
			sessions = append(sessions, s)
		}
		return skipIfFull(test(ctx, sessions, req, out), out)
	}
}

// skipIfFull reports a lack of memory as a skipped test, and returns any other error.
func skipIfFull(err error, out *Reporter) error {
	switch {
	case errors.Is(err, engine.ErrFull):
		out.Skip("another program has filled the GPU during the test")
	case errors.Is(err, engine.ErrNoMemory):
		out.Skip("too little memory is free; close the programs that use the GPU (%v)", err)
	default:
		return err
	}
	return nil
}

// buffers owns the buffers of one test.
type buffers []engine.Buffer

// take allocates n bytes, which free releases.
func (b *buffers) take(allocate func(tensor.Bytes) (engine.Buffer, error), n tensor.Bytes) (engine.Buffer, error) {
	buffer, err := allocate(n)
	if err == nil {
		*b = append(*b, buffer)
	}
	return buffer, err
}

func (b *buffers) free() {
	for _, buffer := range *b {
		buffer.Free()
	}
	*b = nil
}
