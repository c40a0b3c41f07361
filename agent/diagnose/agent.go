// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package diagnose

import (
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/tensor"
)

// Agent describes the devices of a running agent.
type Agent struct {
	Devices []AgentDevice `json:"devices"`
	// Lost has the reason for each device that the agent cannot use at the moment, by name.
	Lost map[string]string `json:"lost,omitempty"`
	// Failed has the error of each GPU that could not be opened or calibrated at the start, by name.
	Failed map[string]string `json:"failed,omitempty"`
	// ChoseEngine is true if agent.engine is auto. Facts.Engine is then a result, and not a setting.
	ChoseEngine bool `json:"chose_engine,omitempty"`
	// Names has the name of each GPU that the engine found, by UUID.
	Names map[string]string `json:"names,omitempty"`
	// PinnableBytes is the RAM that the agent may pin. It is nil if there is no limit.
	PinnableBytes *uint64 `json:"pinnable_bytes,omitempty"`
}

// AgentDevice is a device that an agent offers to plans.
type AgentDevice struct {
	ID        string       `json:"id"`
	Kind      string       `json:"kind"`
	UUID      string       `json:"uuid,omitempty"`
	Announced tensor.Bytes `json:"announced_bytes"` // memory that plans may use
	// SlotRate is the measured rate between the device and shared RAM, in the slower direction. It is 0 if unknown.
	SlotRate float64 `json:"slot_bytes_per_second,omitempty"`
}

// Device returns the agent's device with a UUID. It may be called on nil.
func (a *Agent) Device(uuid string) (AgentDevice, bool) {
	if a != nil && uuid != "" {
		for _, d := range a.Devices {
			if strings.EqualFold(d.UUID, uuid) {
				return d, true
			}
		}
	}
	return AgentDevice{}, false
}

// UsableGPUs returns the number of GPUs on which PyTorch can compute. It may be called on nil.
func (t *Torch) UsableGPUs() (n int) {
	if t != nil {
		for _, d := range t.Devices {
			if d.Kind != "cpu" && !d.Lacks {
				n++
			}
		}
	}
	return n
}

// torchID returns PyTorch's name of the GPU with a UUID, such as cuda:0, or "".
func (f Facts) torchID(uuid string) string {
	if f.Torch != nil && uuid != "" {
		for _, d := range f.Torch.Devices {
			if strings.EqualFold(d.UUID, uuid) {
				return d.ID
			}
		}
	}
	if f.Agent != nil {
		return f.Agent.Names[uuid]
	}
	return ""
}

// IsOff reports whether agent.devices turns off the GPU with a UUID.
func (f Facts) IsOff(uuid string) bool { return slices.Contains(f.Off, f.torchID(uuid)) }

// agentStop returns why the agent does not use a GPU that is in working order, or nil.
func agentStop(f Facts, g device.GPU) *Finding {
	id := f.torchID(g.UUID)
	if f.IsOff(g.UUID) {
		return &Finding{Severity: Note, Text: "not used: agent.devices turns off " + id}
	}
	if f.Agent == nil || g.Integrated {
		return nil
	}
	if reason, lost := f.Agent.Lost[id]; lost {
		found := &Finding{Severity: Warning, Text: "not used at the moment: " + reason, Mend: "wait, or remove the cause; the agent tries the GPU again by itself"}
		if held := memoryInUse(f, g); held != nil {
			found.Text += "; " + held.Text
		}
		return found
	}
	if reason, failed := f.Agent.Failed[id]; failed {
		return &Finding{Severity: Warning, Text: "not used: it failed when the agent started: " + reason, Mend: "close other programs that use the GPU, and restart distorch; if it fails again: distorch doctor --gpu"}
	}
	_, used := f.Agent.Device(g.UUID)
	if id == "" { // Without a common UUID, only the absence of all such GPUs is certain.
		used = slices.ContainsFunc(f.Agent.Devices, func(d AgentDevice) bool { return d.Kind == kindOf(g) })
	}
	if used {
		return nil
	}
	return &Finding{Severity: Warning, Text: "not used: it works now, but the agent could not use it when it started", Mend: "restart the agent; if that does not help, its log gives the reason"}
}

// minPinnableBytes is the size of the largest copy with which an agent measures a slot.
const minPinnableBytes = 64 << 20

// measuredSlot reports the rate of a GPU's slot, which the agent has measured at its start. It is nil without a rate.
func measuredSlot(f Facts, g device.GPU) *Finding {
	d, _ := f.Agent.Device(g.UUID)
	if d.SlotRate <= 0 {
		return nil
	}
	text := fmt.Sprintf("its slot copies %.1f GB/s to and from shared RAM", d.SlotRate/1e9)
	if pinnable := f.Agent.PinnableBytes; pinnable != nil && *pinnable < minPinnableBytes {
		return &Finding{
			Severity: Note, Text: text + ", which is not pinned: pinning is turned off, or the driver refuses it",
			Mend: "check agent.torch.pinned_memory, and run: distorch doctor --gpu",
		}
	}
	return &Finding{Severity: OK, Text: text}
}

// KernelTrial is the result of trying one fused kernel on a device.
type KernelTrial struct {
	Device  string  `json:"device"`
	Kernel  string  `json:"kernel"` // such as int8=kitchen
	DType   string  `json:"dtype"`
	Library string  `json:"library,omitempty"` // empty if the kernel could not be loaded
	Reason  string  `json:"reason,omitempty"`  // why it is left out, with the fix
	Slower  bool    `json:"slower,omitempty"`  // it is left out only because it is slower
	Speedup float64 `json:"speedup,omitempty"`
}

// NewKernelTrial converts the result of a trial on a device.
func NewKernelTrial(device string, t kernels.Trial) KernelTrial {
	return KernelTrial{Device: device, Kernel: t.String(), DType: t.DType, Library: t.Library, Reason: t.Reason, Slower: t.Slower, Speedup: t.Speedup}
}

// Kernels returns one finding for the kernels of a device that passed, and one for each reason for
// which others are left out. It considers only the dtype in which models usually run on the device.
func Kernels(trials []KernelTrial) (out []Finding) {
	type group struct{ device, reason string }
	var order []group
	members := map[group][]string{}
	for _, t := range trials {
		if t.DType != usualDType(trials, t.Device) {
			continue
		}
		g, name := group{t.Device, t.Reason}, t.Kernel
		if t.Reason == "" {
			name += fmt.Sprintf(" (%.2f)", t.Speedup)
		}
		if members[g] == nil {
			order = append(order, g)
		}
		members[g] = append(members[g], name)
	}
	for _, g := range order {
		names := strings.Join(members[g], ", ")
		f := Finding{Severity: Note, Check: CheckKernel, Subject: g.device, Text: names + " left out: " + g.reason}
		if g.reason == "" {
			f.Severity, f.Text = OK, "passed the trial, with their speed-ups: "+names
		}
		out = append(out, f)
	}
	return out
}

// usualDType returns the first of bf16, f16 and f32 in which a device has results.
func usualDType(trials []KernelTrial, device string) string {
	for _, dtype := range []string{"bf16", "f16"} {
		if slices.ContainsFunc(trials, func(t KernelTrial) bool { return t.Device == device && t.DType == dtype }) {
			return dtype
		}
	}
	return "f32"
}
