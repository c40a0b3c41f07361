// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux && cgo

package device

import (
	"context"
	"fmt"
	"strings"

	"github.com/NVIDIA/go-nvml/pkg/nvml"

	"github.com/distorch/distorch/model/tensor"
)

const nvmlBuilt = true

// maxLinks limits the NVLinks that are queried for one GPU (NVML_NVLINK_MAX_LINKS).
const maxLinks = nvml.NVLINK_MAX_LINKS

// queryNVML queries the library with a timeout.
func queryNVML(ctx context.Context) NVMLReport {
	ctx, cancel := context.WithTimeout(ctx, driverTimeout)
	defer cancel()
	r, err := callDriver(ctx, func() (NVMLReport, error) { return readNVML(nvml.New()), nil })
	if err != nil {
		return NVMLReport{Built: true, Driver: Driver{Fault: FaultSilent, Detail: fmt.Sprintf("NVML did not respond within %s", driverTimeout)}}
	}
	return r
}

// library adds a symbol check to NVML. Calling a function that the installed driver lacks
// terminates the process, and so does any call after a failed Init.
type library struct {
	nvml.Interface
}

func (l library) has(symbol string) bool { return l.Extensions().LookupSymbol(symbol) == nil }

func readNVML(lib nvml.Interface) NVMLReport {
	r := NVMLReport{Built: true}
	if ret := lib.Init(); ret != nvml.SUCCESS {
		r.Driver.Fault, r.Driver.Detail = nvmlFault(ret)
		return r
	}
	defer func() { _ = lib.Shutdown() }() // an error does not invalidate the results
	l := library{lib}
	if v, ret := lib.SystemGetDriverVersion(); ret == nvml.SUCCESS {
		r.Driver.Version = v
	}
	if l.has("nvmlSystemGetCudaDriverVersion") {
		if v, ret := lib.SystemGetCudaDriverVersion(); ret == nvml.SUCCESS {
			r.Driver.CUDA = fmt.Sprintf("%d.%d", v/1000, v%1000/10)
		}
	}
	n, ret := lib.DeviceGetCount()
	if ret != nvml.SUCCESS {
		r.Driver.Fault, r.Driver.Detail = nvmlFault(ret)
		return r
	}
	var devices []nvml.Device
	for i := range min(n, maxGPUs) {
		d, ret := lib.DeviceGetHandleByIndex(i)
		switch ret {
		case nvml.SUCCESS:
			devices, r.GPUs = append(devices, d), append(r.GPUs, l.readGPU(d))
		case nvml.ERROR_NO_PERMISSION: // The count includes GPUs that a container was not given.
		default:
			devices, r.GPUs = append(devices, nil), append(r.GPUs, GPU{Vendor: NVIDIA, NUMA: -1, Minor: -1, Fault: FaultLost})
		}
	}
	for i := range devices {
		for j := range devices {
			if i != j && r.GPUs[i].Fault == FaultNone && r.GPUs[j].Fault == FaultNone {
				r.GPUs[i].addPeer(l.readPeer(devices[i], devices[j], r.GPUs[j].PCI))
			}
		}
	}
	return r
}

// nvmlFault converts the return code of a failed call such as Init. It does not use NVML's error
// text, because the library may be missing.
func nvmlFault(ret nvml.Return) (Fault, string) {
	switch ret {
	case nvml.ERROR_LIBRARY_NOT_FOUND:
		return FaultNoLibrary, ""
	case nvml.ERROR_DRIVER_NOT_LOADED:
		return FaultNoDriver, ""
	case nvml.ERROR_LIB_RM_VERSION_MISMATCH:
		return FaultMismatch, ""
	case nvml.ERROR_NO_PERMISSION:
		return FaultPermission, ""
	}
	return FaultOther, fmt.Sprintf("NVML's error %d", int(ret))
}

// readGPU queries one GPU. A field whose query fails stays unknown.
func (l library) readGPU(d nvml.Device) GPU {
	g := GPU{Vendor: NVIDIA, NUMA: -1, Minor: -1}
	if s, ret := d.GetUUID(); ret == nvml.SUCCESS {
		g.UUID = normaliseUUID(s)
	}
	if s, ret := d.GetName(); ret == nvml.SUCCESS {
		g.Model = s
	}
	if p, ret := d.GetPciInfo(); ret == nvml.SUCCESS {
		g.PCI = pciAddress(p)
	}
	g.Fault = l.readFault(d)
	l.memory(d, &g)
	if l.has("nvmlDeviceGetDisplayActive") {
		state, ret := d.GetDisplayActive()
		g.Display = ret == nvml.SUCCESS && state == nvml.FEATURE_ENABLED
	}
	if n, ret := d.GetMinorNumber(); ret == nvml.SUCCESS {
		g.Minor = n
	}
	if l.has("nvmlDeviceGetCudaComputeCapability") {
		if major, minor, ret := d.GetCudaComputeCapability(); ret == nvml.SUCCESS {
			g.Architecture = fmt.Sprintf("sm_%d%d", major, minor)
		}
	}
	l.link(d, &g)
	if l.has("nvmlDeviceGetComputeMode") {
		if m, ret := d.GetComputeMode(); ret == nvml.SUCCESS {
			g.ComputeMode = computeMode(m)
		}
	}
	l.instances(d, &g)
	l.processes(d, &g)
	l.nvlinks(d, &g)
	return g
}

// readFault returns the fault of a GPU that can still be opened. The query for the performance state
// reaches the hardware, whereas the driver answers most others from its own memory.
func (l library) readFault(d nvml.Device) Fault {
	if !l.has("nvmlDeviceGetPerformanceState") {
		return FaultNone
	}
	switch _, ret := d.GetPerformanceState(); ret {
	case nvml.ERROR_GPU_IS_LOST:
		return FaultLost
	case nvml.ERROR_RESET_REQUIRED:
		return FaultReset
	}
	return FaultNone
}

// memory adds the GPU's memory. Only the second version of the query agrees with nvidia-smi, because the
// first counts the driver's own reserve as used.
func (l library) memory(d nvml.Device, g *GPU) {
	if l.has("nvmlDeviceGetMemoryInfo_v2") {
		if m, ret := d.GetMemoryInfo_v2(); ret == nvml.SUCCESS {
			g.MemoryTotal, g.MemoryUsed, g.MemoryFree = amount(m.Total), amount(m.Used), amount(m.Free)
			return
		}
	}
	if m, ret := d.GetMemoryInfo(); ret == nvml.SUCCESS {
		g.MemoryTotal, g.MemoryUsed, g.MemoryFree = amount(m.Total), amount(m.Used), amount(m.Free)
	}
}

// amount converts a byte count. It returns 0 for NVML_VALUE_NOT_AVAILABLE.
func amount(n uint64) tensor.Bytes {
	if n > 1<<50 {
		return 0
	}
	return tensor.Bytes(n)
}

// pciAddress returns the address in sysfs format, or "" if the library has not filled it in.
func pciAddress(p nvml.PciInfo) string {
	var b strings.Builder
	for _, c := range p.BusId {
		if c == 0 {
			break
		}
		b.WriteByte(byte(c))
	}
	return address(b.String())
}

func computeMode(m nvml.ComputeMode) string {
	switch m {
	case nvml.COMPUTEMODE_DEFAULT:
		return ModeDefault
	case nvml.COMPUTEMODE_EXCLUSIVE_THREAD:
		return ModeExclusiveThread
	case nvml.COMPUTEMODE_EXCLUSIVE_PROCESS:
		return ModeExclusiveProcess
	case nvml.COMPUTEMODE_PROHIBITED:
		return ModeProhibited
	}
	return ""
}

func (l library) link(d nvml.Device, g *GPU) {
	for _, q := range []struct {
		symbol string
		ask    func() (int, nvml.Return)
		to     *int
	}{
		{"nvmlDeviceGetCurrPcieLinkGeneration", d.GetCurrPcieLinkGeneration, &g.PCIe.Generation},
		{"nvmlDeviceGetMaxPcieLinkGeneration", d.GetMaxPcieLinkGeneration, &g.PCIe.MaxGeneration},
		{"nvmlDeviceGetCurrPcieLinkWidth", d.GetCurrPcieLinkWidth, &g.PCIe.Width},
		{"nvmlDeviceGetMaxPcieLinkWidth", d.GetMaxPcieLinkWidth, &g.PCIe.MaxWidth},
	} {
		if !l.has(q.symbol) {
			continue
		}
		if n, ret := q.ask(); ret == nvml.SUCCESS && n > 0 && n <= 64 {
			*q.to = n
		}
	}
}

func (l library) instances(d nvml.Device, g *GPU) {
	if !l.has("nvmlDeviceGetMigMode") {
		return
	}
	mode, _, ret := d.GetMigMode()
	if ret != nvml.SUCCESS || mode != nvml.DEVICE_MIG_ENABLE {
		return
	}
	g.MIG.Enabled = true
	if !l.has("nvmlDeviceGetMaxMigDeviceCount") || !l.has("nvmlDeviceGetMigDeviceHandleByIndex") {
		return
	}
	n, ret := d.GetMaxMigDeviceCount()
	if ret != nvml.SUCCESS {
		return
	}
	for i := range min(n, maxGPUs) {
		part, ret := d.GetMigDeviceHandleByIndex(i)
		if ret != nvml.SUCCESS {
			continue // this slot has no instance
		}
		var m MIGInstance
		if s, ret := part.GetUUID(); ret == nvml.SUCCESS {
			m.UUID = s
		}
		if s, ret := part.GetName(); ret == nvml.SUCCESS {
			m.Model = s
		}
		if mem, ret := part.GetMemoryInfo(); ret == nvml.SUCCESS {
			m.MemoryTotal = amount(mem.Total)
		}
		g.MIG.Instances = append(g.MIG.Instances, m)
	}
}

// processes adds the compute and graphics processes that hold memory on the GPU.
func (l library) processes(d nvml.Device, g *GPU) {
	seen := map[uint32]bool{}
	for _, q := range []struct {
		symbol     string
		ask        func() ([]nvml.ProcessInfo, nvml.Return)
		isGraphics bool
	}{ // A process of both kinds is taken from the first list.
		{"nvmlDeviceGetGraphicsRunningProcesses", d.GetGraphicsRunningProcesses, true},
		{"nvmlDeviceGetComputeRunningProcesses", d.GetComputeRunningProcesses, false},
	} {
		if !l.has(q.symbol) {
			continue
		}
		all, ret := q.ask()
		if ret != nvml.SUCCESS {
			continue
		}
		for _, p := range all[:min(len(all), maxRows)] {
			if seen[p.Pid] {
				continue
			}
			seen[p.Pid] = true
			out := Process{PID: int(p.Pid), Memory: amount(p.UsedGpuMemory), Graphics: q.isGraphics}
			if l.has("nvmlSystemGetProcessName") {
				if name, ret := l.SystemGetProcessName(int(p.Pid)); ret == nvml.SUCCESS {
					out.Name = program(name)
				}
			}
			g.Processes = append(g.Processes, out)
		}
	}
}

func (l library) nvlinks(d nvml.Device, g *GPU) {
	if !l.has("nvmlDeviceGetNvLinkState") {
		return
	}
	for i := range maxLinks {
		if state, ret := d.GetNvLinkState(i); ret != nvml.SUCCESS || state != nvml.FEATURE_ENABLED {
			continue
		}
		link := NVLink{Link: i}
		if l.has("nvmlDeviceGetNvLinkVersion") {
			if v, ret := d.GetNvLinkVersion(i); ret == nvml.SUCCESS {
				link.Version = int(v)
			}
		}
		if l.has("nvmlDeviceGetNvLinkRemotePciInfo") || l.has("nvmlDeviceGetNvLinkRemotePciInfo_v2") {
			if p, ret := d.GetNvLinkRemotePciInfo(i); ret == nvml.SUCCESS {
				link.Remote = pciAddress(p)
			}
		}
		g.NVLinks = append(g.NVLinks, link)
	}
}

// readPeer returns the connection from d to the GPU other, which has the PCI address at.
func (l library) readPeer(d, other nvml.Device, at string) Peer {
	p := Peer{PCI: at}
	if l.has("nvmlDeviceGetTopologyCommonAncestor") {
		if level, ret := d.GetTopologyCommonAncestor(other); ret == nvml.SUCCESS {
			p.Path = topologyName(level)
		}
	}
	if l.has("nvmlDeviceGetP2PStatus") {
		status, ret := d.GetP2PStatus(other, nvml.P2P_CAPS_INDEX_READ)
		p.Copy = ret == nvml.SUCCESS && status == nvml.P2P_STATUS_OK
	}
	return p
}

func topologyName(level nvml.GpuTopologyLevel) string {
	switch level {
	case nvml.TOPOLOGY_INTERNAL:
		return pathInternal
	case nvml.TOPOLOGY_SINGLE:
		return pathSingleSwitch
	case nvml.TOPOLOGY_MULTIPLE:
		return pathMultipleSwitches
	case nvml.TOPOLOGY_HOSTBRIDGE:
		return pathHostBridge
	case nvml.TOPOLOGY_NODE:
		return pathNode
	case nvml.TOPOLOGY_SYSTEM:
		return pathSystem
	}
	return ""
}
