// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"github.com/distorch/distorch/agent/diagnose"
	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// deviceStartup records which GPUs the engine found, and which of them failed. It is constant once the
// node's record is announced.
type deviceStartup struct {
	gpus     []engine.Device
	failures map[string]string // by device name
}

func (s *deviceStartup) recordFound(d engine.Device) {
	if d.Kind != "" && d.Kind != "cpu" && !d.Simulated {
		s.gpus = append(s.gpus, d)
	}
}

func (s *deviceStartup) recordFailure(id engine.DeviceID, err error) {
	if s.failures == nil {
		s.failures = map[string]string{}
	}
	s.failures[string(id)] = plaintext.Truncate(err.Error(), 300, "…")
}

// addDeviceFacts adds the devices and kernels that the node's record announces. They replace the
// stored kernel trials, which ignore the agent's settings.
func (a *Agent) addDeviceFacts(f *diagnose.Facts, record *pb.NodeRecord) {
	if record == nil { // the agent is still starting
		return
	}
	f.Agent, f.Kernels = &diagnose.Agent{Lost: map[string]string{}, Names: map[string]string{}, Failed: a.startup.failures}, nil
	f.Agent.ChoseEngine = a.cfg.Examine.Engine == "auto"
	f.Agent.PinnableBytes = record.PinnedMemoryBytes
	for _, d := range a.startup.gpus {
		if d.UUID != "" {
			f.Agent.Names[d.UUID] = string(d.ID)
		}
	}
	for _, d := range record.GetLost() {
		f.Agent.Lost[d.GetName()] = d.GetReason()
	}
	for _, d := range record.GetDevices() {
		f.Agent.Devices = append(f.Agent.Devices, diagnose.AgentDevice{
			ID: d.GetName(), Kind: d.GetKind(), UUID: d.GetUuid(), Announced: tensor.Bytes(d.GetMemoryAllocatableBytes()),
			SlotRate: min(d.GetHostToDeviceBytesPerSecond(), d.GetDeviceToHostBytesPerSecond()),
		})
		for _, k := range d.GetKernels() {
			f.Kernels = append(f.Kernels, diagnose.NewKernelTrial(d.GetName(), kernels.Trial{
				Kernel: kernels.Kernel{Role: kernels.Role(k.GetRole()), Name: k.GetName()},
				DType:  k.GetDtype(), Library: k.GetLibrary(), Reason: k.GetReason(), Slower: k.GetSlower(), Speedup: k.GetSpeedup(),
			}))
		}
	}
}
