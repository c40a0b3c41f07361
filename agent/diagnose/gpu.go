// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package diagnose

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/internal/base/bytesize"
	"github.com/distorch/distorch/model/tensor"
)

// checkGPU checks one GPU. If a problem prevents its use, that is the only finding, because later
// checks would be meaningless.
func checkGPU(f Facts, g device.GPU) []Finding {
	stop := map[string]func(Facts, device.GPU) *Finding{device.NVIDIA: nvidiaStop, device.AMD: amdStop, device.Intel: intelStop}[g.Vendor]
	for _, look := range []func(Facts, device.GPU) *Finding{stop, modeStop, hiddenStop, torchStop, engineStop, agentStop} {
		if look == nil {
			continue // a vendor that only a newer version supports
		}
		if found := look(f, g); found != nil {
			found.Check, found.Subject, found.Unused = CheckCard, subject(g), true
			return []Finding{*found}
		}
	}
	var out []Finding
	for _, look := range []func(Facts, device.GPU) *Finding{instances, exclusive, memoryInUse, reducedLanes, measuredSlot} {
		if found := look(f, g); found != nil {
			found.Check, found.Subject = CheckCard, subject(g)
			out = append(out, *found)
		}
	}
	return append([]Finding{{Severity: OK, Check: CheckCard, Subject: subject(g), Text: describe(g)}}, out...)
}

// engineStop returns a note if the user has selected the engine that computes only on the CPU.
func engineStop(f Facts, g device.GPU) *Finding {
	if f.Engine != "native" || f.Agent != nil && f.Agent.ChoseEngine {
		return nil
	}
	return &Finding{Severity: Note, Text: "usable (" + describe(g) + "), but agent.engine is native, which computes on the CPU"}
}

// describe returns a one-line summary of a usable GPU.
func describe(g device.GPU) string {
	var parts []string
	switch {
	case g.MemoryFree > 0 || g.MemoryUsed > 0:
		parts = append(parts, fmt.Sprintf("%s, %s free", bytesize.Memory(g.MemoryTotal), bytesize.Memory(g.MemoryFree)))
	case g.MemoryTotal > 0:
		parts = append(parts, bytesize.Memory(g.MemoryTotal))
	}
	if generation := cmp.Or(g.PCIe.MaxGeneration, g.PCIe.Generation); generation > 0 {
		parts = append(parts, fmt.Sprintf("PCIe %d x%d", generation, cmp.Or(g.PCIe.Width, g.PCIe.MaxWidth)))
	}
	if g.Architecture != "" {
		parts = append(parts, g.Architecture)
	}
	if n := len(g.NVLinks); n > 0 {
		parts = append(parts, fmt.Sprintf("%d NVLinks", n))
	}
	return strings.Join(append(parts, "seen by "+strings.Join(g.Sources, ", ")), "; ")
}

// nvidiaStop returns why NVIDIA's driver cannot use a GPU, or nil.
func nvidiaStop(f Facts, g device.GPU) *Finding {
	d := f.Cards.NVIDIA
	switch {
	case g.Excluded:
		return &Finding{Severity: Warning, Text: "excluded in the driver's options (NVreg_ExcludedGpus)", Mend: "remove it from the options in /etc/modprobe.d, then: sudo reboot"}
	case g.Fault == device.FaultLost:
		return &Finding{Severity: Broken, Text: "the driver cannot open it: it may have fallen off the bus", Mend: faultLog(f) + "check its power cables and its slot, and switch the machine off and on"}
	case g.Fault == device.FaultReset:
		return &Finding{Severity: Broken, Text: "the driver reports that it requires a reset", Mend: faultLog(f) + "restart the machine"}
	case !slices.Contains(g.Sources, device.SourceSysfs): // only the driver lists it, as on WSL and Windows
	case g.Driver == "nouveau" || g.Driver == "nova_core" || g.Driver == "nova-core":
		return &Finding{Severity: Broken, Text: "held by the driver " + g.Driver + ", which does not support CUDA", Mend: installNVIDIA(f)}
	case g.Driver != "" && g.Driver != "nvidia":
		return passedThrough(g)
	case g.Driver == "" && d.Kernel != "":
		return &Finding{Severity: Broken, Text: fmt.Sprintf("NVIDIA's driver %s is loaded but does not support it: the driver may be too old or too new for this GPU", d.Kernel), Mend: "sudo dmesg | grep -i nvrm, which says why; " + installNVIDIA(f)}
	case g.Driver == "" && (d.SMI != "" || d.Library != ""):
		return &Finding{Severity: Broken, Text: "the driver is installed but its kernel module is not loaded" + onHost(f), Mend: "sudo modprobe nvidia; if that finds no module, install the driver again for this kernel; if it mentions a key, sign the module or turn Secure Boot off"}
	case g.Driver == "":
		return &Finding{Severity: Broken, Text: "no driver: the GPU is on the PCI bus but no driver is bound to it" + onHost(f), Mend: installNVIDIA(f)}
	}
	if d.Fault == device.FaultMismatch {
		return &Finding{Severity: Broken, Text: fmt.Sprintf("driver and library differ: the kernel runs %s, the installed library is another one (an update without a restart)", cmp.Or(d.Kernel, "an older driver")), Mend: "sudo reboot"}
	}
	if found := nvidiaNodes(f, g); found != nil {
		return found
	}
	return nvidiaUnresponsive(f, g)
}

// faultLog returns the step that shows why a GPU has failed, to precede a fix. It is "" where the
// driver runs in Windows.
func faultLog(f Facts) string {
	if hasWindowsDriver(f) {
		return ""
	}
	return "sudo dmesg | grep -iE 'nvrm|xid', which says why; then "
}

// hasWindowsDriver reports whether the machine uses the driver of Windows, as containers in WSL do too.
func hasWindowsDriver(f Facts) bool { return f.WSL || f.System() == windows }

// passedThrough reports a GPU that is passed through to a virtual machine.
func passedThrough(g device.GPU) *Finding {
	return &Finding{Severity: Warning, Text: "held by the driver " + g.Driver + ", which passes it through to a virtual machine", Mend: "run an agent in that machine, or detach the GPU from it and bind the vendor's driver"}
}

// onHost returns a hint that the fix applies to the host, or "" outside a container.
func onHost(f Facts) string {
	if f.Container == "" {
		return ""
	}
	return " (on the host, not in this container)"
}

// installNVIDIA returns the command that installs NVIDIA's driver on this system.
func installNVIDIA(f Facts) string {
	if hasWindowsDriver(f) {
		return "install the driver of https://www.nvidia.com/drivers in Windows, then restart it"
	}
	switch f.OS {
	case "ubuntu", "linuxmint", "pop":
		return "sudo ubuntu-drivers install && sudo reboot"
	case "debian":
		return "sudo apt install nvidia-driver && sudo reboot (from contrib and non-free)"
	case "fedora":
		return "sudo dnf install akmod-nvidia xorg-x11-drv-nvidia-cuda && sudo reboot (from RPM Fusion)"
	case "arch", "manjaro":
		return "sudo pacman -S nvidia-open && sudo reboot"
	}
	return "install the driver of https://www.nvidia.com/drivers, then restart the machine"
}

// nvidiaNodes reports an NVIDIA device file that is missing or inaccessible, or returns nil.
func nvidiaNodes(f Facts, g device.GPU) *Finding {
	own := "/dev/nvidia" + strconv.Itoa(g.Minor)
	for _, path := range []string{"/dev/nvidiactl", own, "/dev/nvidia-uvm"} {
		switch state := f.Cards.Node(path); {
		case state == device.NodeDenied:
			return &Finding{Severity: Broken, Text: "this user may not open " + path, Mend: "sudo usermod -aG video,render $USER, then log in again"}
		case state != device.NodeMissing:
		case path == own && f.Container != "":
			return &Finding{Severity: Warning, Text: "this container has no access to the GPU: " + path + " is missing", Mend: containerGPUFix(f)}
		case f.Container != "":
			return &Finding{Severity: Broken, Text: "this container runs without NVIDIA's runtime: the GPU is present but " + path + " is missing", Mend: containerGPUFix(f)}
		default:
			return &Finding{Severity: Broken, Text: "the driver is loaded but " + path + " is missing", Mend: "sudo nvidia-modprobe -u -c=0"}
		}
	}
	return nil
}

// containerGPUFix returns the command that gives a container access to the GPUs.
func containerGPUFix(f Facts) string {
	switch f.Container {
	case "kubernetes":
		return "in the pod: runtimeClassName: nvidia, and resources.limits: nvidia.com/gpu: 1 (the cluster needs NVIDIA's device plugin)"
	case "podman":
		return "podman run --device nvidia.com/gpu=all … (after: sudo nvidia-ctk cdi generate --output=/etc/cdi/nvidia.yaml)"
	case "lxc":
		return "lxc config device add CONTAINER gpu gpu"
	}
	return "docker run --gpus all … (needs nvidia-container-toolkit on the host)"
}

// nvidiaUnresponsive reports a driver that is installed but does not respond, or does not list
// this GPU.
func nvidiaUnresponsive(f Facts, g device.GPU) *Finding {
	d := f.Cards.NVIDIA
	answered := slices.ContainsFunc(f.Cards.Sources, func(s device.Source) bool {
		return (s.Name == device.SourceNVML || s.Name == device.SourceSMI) && s.Error == ""
	})
	switch {
	case g.Listed:
		return nil
	case d.Fault != device.FaultNone && hasWindowsDriver(f):
		return &Finding{Severity: Broken, Text: d.Problem(), Mend: installNVIDIA(f)}
	case answered && f.Container != "":
		return &Finding{Severity: Warning, Text: "this container has no access to the GPU", Mend: containerGPUFix(f)}
	case answered:
		return &Finding{Severity: Broken, Text: "on the PCI bus, but the driver does not list it: it may have fallen off the bus", Mend: "sudo dmesg | grep -iE 'nvrm|xid', which says why; then switch the machine off and on"}
	case d.Library == "" && f.Container != "" && f.Platform != "":
		return &Finding{Severity: Broken, Text: "the driver's libraries are not in this container", Mend: "set NVIDIA_DRIVER_CAPABILITIES=compute,utility for it"}
	case d.Fault == device.FaultNoLibrary && d.Library == "":
		return &Finding{Severity: Broken, Text: "the kernel module is loaded but the driver's libraries are missing", Mend: installNVIDIA(f)}
	case d.Fault == device.FaultNoDriver:
		return &Finding{Severity: Broken, Text: "NVIDIA's library does not find the kernel module", Mend: "sudo modprobe nvidia, or: sudo reboot"}
	case d.Fault == device.FaultPermission:
		return &Finding{Severity: Broken, Text: "this user has no permission to query the driver", Mend: "sudo usermod -aG video,render $USER, then log in again"}
	case d.Fault == device.FaultSilent:
		return &Finding{Severity: Broken, Text: "the driver hangs: " + d.Detail, Mend: "sudo dmesg | grep -iE 'nvrm|xid', which says why; then: sudo reboot"}
	case d.Fault == device.FaultOther:
		return &Finding{Severity: Broken, Text: "the driver does not answer: " + d.Detail, Mend: "nvidia-smi, which says more; sudo dmesg | grep -iE 'nvrm|xid'"}
	}
	return nil
}

// amdStop returns why AMD's driver cannot use a GPU, or nil.
func amdStop(f Facts, g device.GPU) *Finding {
	switch {
	case g.Integrated:
		return &Finding{Severity: Note, Text: "integrated graphics, which share the RAM"}
	case g.Driver == "":
		return &Finding{Severity: Broken, Text: "no driver: the GPU is on the PCI bus but no driver is bound to it" + onHost(f), Mend: "sudo modprobe amdgpu; if that finds no module: https://rocm.docs.amd.com, for this system"}
	case g.Driver == "radeon":
		return &Finding{Severity: Broken, Text: "held by the driver radeon: the GPU is too old for ROCm"}
	case g.Driver != "amdgpu":
		return passedThrough(g)
	}
	return renderStop(f, g, "/dev/kfd", "docker run --device /dev/kfd --device /dev/dri …", "resources.limits: amd.com/gpu: 1 (the cluster needs AMD's device plugin)")
}

// intelStop returns why Intel's driver cannot use a GPU, or nil.
func intelStop(f Facts, g device.GPU) *Finding {
	switch g.Driver {
	case "":
		return &Finding{Severity: Broken, Text: "no driver: the GPU is on the PCI bus but no driver is bound to it" + onHost(f), Mend: "sudo modprobe xe (kernel 6.8 or newer)"}
	case "xe", "i915":
		return renderStop(f, g, g.Render, "docker run --device /dev/dri …", "resources.limits: gpu.intel.com/xe: 1 (the cluster needs Intel's device plugin)")
	}
	return passedThrough(g)
}

// renderStop reports a missing or inaccessible device file of an AMD or Intel GPU, or returns nil.
// docker and pod are the fixes for a container and for Kubernetes.
func renderStop(f Facts, g device.GPU, first, docker, pod string) *Finding {
	for _, path := range []string{first, g.Render} {
		switch state := f.Cards.Node(path); {
		case state == device.NodeDenied:
			return &Finding{Severity: Broken, Text: "this user may not open " + path, Mend: "sudo usermod -aG render,video $USER, then log in again"}
		case state == device.NodeMissing && f.Container == "kubernetes":
			return &Finding{Severity: Broken, Text: "this container has no access to the GPU: " + path + " is missing", Mend: "in the pod: " + pod}
		case state == device.NodeMissing && f.Container != "":
			return &Finding{Severity: Broken, Text: "this container has no access to the GPU: " + path + " is missing", Mend: docker}
		case state == device.NodeMissing:
			return &Finding{Severity: Broken, Text: "the driver " + g.Driver + " is loaded but " + path + " is missing", Mend: "sudo dmesg | grep -iE 'amdgpu|kfd|xe|i915', which says why"}
		}
	}
	return nil
}

// modeStop reports a GPU mode that prevents computing.
func modeStop(f Facts, g device.GPU) *Finding {
	switch {
	case g.ComputeMode == device.ModeProhibited:
		return &Finding{Severity: Broken, Text: "its compute mode is prohibited", Mend: asRoot(f.System(), "nvidia-smi -i "+id(g)+" -c DEFAULT")}
	case g.MIG.Enabled && len(g.MIG.Instances) == 0:
		return &Finding{Severity: Broken, Text: "MIG is on but the GPU has no instance, so CUDA finds no device", Mend: asRoot(f.System(), "nvidia-smi -i "+id(g)+" -mig 0")}
	case g.ComputeMode == device.ModeExclusiveProcess && len(computingOthers(g)) > 0:
		return &Finding{Severity: Broken, Text: "in exclusive mode, and held by " + names(computingOthers(g)), Mend: asRoot(f.System(), "nvidia-smi -i "+id(g)+" -c DEFAULT")}
	}
	return nil
}

// id returns the identifier of a GPU for `nvidia-smi -i`.
func id(g device.GPU) string { return cmp.Or(g.PCI, g.UUID) }

func exclusive(f Facts, g device.GPU) *Finding {
	if g.ComputeMode != device.ModeExclusiveProcess && g.ComputeMode != device.ModeExclusiveThread {
		return nil
	}
	return &Finding{Severity: Warning, Text: "in exclusive mode: only one process may use it, so the agent and ComfyUI cannot share it", Mend: asRoot(f.System(), "nvidia-smi -i "+id(g)+" -c DEFAULT")}
}

func instances(_ Facts, g device.GPU) *Finding {
	if !g.MIG.Enabled {
		return nil
	}
	var list []string
	for _, m := range g.MIG.Instances {
		list = append(list, strings.TrimSpace(m.Model+" "+m.UUID))
	}
	return &Finding{Severity: Warning, Text: fmt.Sprintf("MIG splits it into %s; CUDA gives a process one of them", strings.Join(list, ", ")),
		Mend: "sudo nvidia-smi -i " + id(g) + " -mig 0 for the whole GPU, or CUDA_VISIBLE_DEVICES=" + g.MIG.Instances[0].UUID + " for one instance"}
}

// names formats processes, the largest first: "python3 (pid 4242, 10.0 GiB)".
func names(all []device.Process) string {
	sorted := slices.Clone(all)
	slices.SortStableFunc(sorted, func(a, b device.Process) int { return cmp.Compare(b.Memory, a.Memory) })
	var out []string
	for i, p := range sorted {
		if i == 5 {
			out = append(out, fmt.Sprintf("%d more", len(sorted)-i))
			break
		}
		s := fmt.Sprintf("%s (pid %d", cmp.Or(p.Name, "a process"), p.PID)
		if p.Memory > 0 {
			s += ", " + bytesize.Memory(p.Memory)
		}
		out = append(out, s+")")
	}
	return strings.Join(out, ", ")
}

// others returns the GPU's processes that do not belong to distorch.
func others(g device.GPU) []device.Process {
	return slices.DeleteFunc(slices.Clone(g.Processes), func(p device.Process) bool { return p.Own })
}

// computingOthers returns others without the graphics processes. Those do not take a GPU in exclusive
// mode, and ending one may end the user's desktop.
func computingOthers(g device.GPU) []device.Process {
	return slices.DeleteFunc(others(g), func(p device.Process) bool { return p.Graphics })
}

// memoryInUse reports GPU memory that other processes use. It ignores less than a sixteenth of the
// memory, and less than 1 GB.
func memoryInUse(f Facts, g device.GPU) *Finding {
	used := g.MemoryTotal - g.MemoryFree
	for _, p := range g.Processes {
		if p.Own {
			used -= p.Memory
		}
	}
	if g.MemoryTotal == 0 || g.MemoryUsed == 0 || used < g.MemoryTotal/16 || used < tensor.GB {
		return nil
	}
	const reserve = "raise this GPU's reserve in agent.devices"
	found := &Finding{Severity: Warning, Text: fmt.Sprintf("%s of %s is in use", bytesize.Memory(used), bytesize.Memory(g.MemoryTotal)), Mend: "stop the programs that use it, or " + reserve}
	if by := others(g); len(by) > 0 {
		found.Text += " by " + names(by)
		// Windows lists the desktop and system processes too, all without their memory.
		if largest := slices.MaxFunc(by, func(a, b device.Process) int { return cmp.Compare(a.Memory, b.Memory) }); largest.Memory > 0 && !largest.Graphics {
			found.Mend = end(f.System(), largest.PID) + " if you do not need it, or " + reserve
		}
	}
	if hasUncountedWorker(f, g) {
		found.Severity, found.Mend = Note, ""
		found.Text += "; that includes the agent's own models, because the driver does not report memory by process"
	}
	return found
}

// hasUncountedWorker reports whether the running agent uses a GPU, and the driver does not report how
// much memory its worker holds. That is so on Windows and WSL.
func hasUncountedWorker(f Facts, g device.GPU) bool {
	_, used := f.Agent.Device(g.UUID)
	return used && !slices.ContainsFunc(g.Processes, func(p device.Process) bool { return p.Memory > 0 })
}

// reducedLanes reports a PCIe link with fewer lanes than the GPU and its slot support.
func reducedLanes(_ Facts, g device.GPU) *Finding {
	l := g.PCIe
	if l.Width == 0 || l.MaxWidth == 0 || l.Width >= l.MaxWidth {
		return nil
	}
	found := &Finding{Severity: Note, Text: fmt.Sprintf("its link has %d of %d lanes: weights offloaded to RAM transfer at that fraction of the full speed", l.Width, l.MaxWidth)}
	if l.Width*4 <= l.MaxWidth {
		found.Severity, found.Mend = Warning, "put it in a slot with more lanes (the board's manual says which), without a riser"
	}
	return found
}

// checkGPUs checks the machine's GPUs together.
func checkGPUs(f Facts) []Finding {
	if found, isHidden := HiddenGPUs(f); isHidden {
		return []Finding{found}
	}
	if len(f.Cards.GPUs) == 0 && f.Torch.UsableGPUs() > 0 {
		return nil // the PyTorch check lists these GPUs
	}
	if len(f.Cards.GPUs) == 0 {
		text := "no NVIDIA, AMD or Intel GPU: the machine computes on its CPU and can donate its RAM"
		if hasWindowsDriver(f) {
			text += ". On Windows, an NVIDIA GPU is found only with its driver, and others only by PyTorch"
		}
		return []Finding{{Severity: Note, Check: CheckCards, Text: text}}
	}
	unknown := slices.ContainsFunc(f.Cards.Of(device.NVIDIA), func(g device.GPU) bool { return !g.Listed && nvidiaStop(f, g) == nil })
	if unknown {
		text, fix := "neither NVML nor nvidia-smi reports the GPUs' memory", "install nvidia-smi (with the driver's utilities)"
		if !f.NVML {
			text = "this build has no NVML and there is no nvidia-smi: the GPUs' memory is unknown"
		}
		return []Finding{{Severity: Warning, Check: CheckCards, Text: text, Mend: fix}}
	}
	return describePaths(f.Cards.GPUs)
}
