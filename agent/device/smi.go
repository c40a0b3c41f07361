// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package device

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os/exec"
	"slices"
	"strconv"
	"strings"

	"github.com/distorch/distorch/internal/base/plaintext"
)

// Arguments for nvidia-smi. smiFields are the columns of every query for the GPUs, and
// smiDetailFields follow them unless the query is brief.
const (
	smiFields       = "name,uuid,pci.bus_id,memory.total,memory.used,memory.free,pcie.link.gen.current,pcie.link.gen.max,pcie.link.width.current,pcie.link.width.max,compute_mode,mig.mode.current,driver_version,compute_cap"
	smiDetailFields = ",index,display_active,pstate"
	smiFormat       = "--format=csv,noheader,nounits"
)

// smiNames are the names under which nvidia-smi is searched. WSL keeps it out of PATH.
var smiNames = []string{"nvidia-smi", "/usr/lib/wsl/lib/nvidia-smi"}

// FindSMI returns the path of nvidia-smi. If two are installed, it starts them to find one that works.
func FindSMI() (string, error) {
	var installed []string
	for _, name := range smiNames {
		if found, err := exec.LookPath(name); err == nil && !slices.Contains(installed, found) {
			installed = append(installed, found)
		}
	}
	switch len(installed) {
	case 0:
		return "", &exec.Error{Name: smiNames[0], Err: exec.ErrNotFound}
	case 1:
		return installed[0], nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), driverTimeout)
	defer cancel()
	d := discovery{Options: Options{Run: run}}
	program, _ := d.findWorkingSMI(ctx, "uuid")
	return exec.LookPath(program.name)
}

// smi queries nvidia-smi, which ships with every driver. It returns false if nvidia-smi is not installed.
func (d *discovery) smi(ctx context.Context) (NVMLReport, bool) {
	if d.Run == nil {
		return NVMLReport{}, false
	}
	ctx, cancel := context.WithTimeout(ctx, driverTimeout)
	defer cancel()
	fields := smiFields
	if !d.Brief {
		fields += smiDetailFields
	}
	program, table := d.findWorkingSMI(ctx, fields)
	if program.name == "" {
		if d.inv.NVIDIA.Kernel != "" || len(d.inv.Of(NVIDIA)) > 0 {
			d.inv.Sources = append(d.inv.Sources, Source{Name: SourceSMI, Error: "not found"})
		}
		return NVMLReport{}, false
	}
	r := NVMLReport{Driver: Driver{SMI: program.name}}
	if len(table.rows) == 0 {
		if r.Driver.Fault, r.Driver.Detail = smiFault(table.output, table.err); ctx.Err() != nil || errors.Is(table.err, errNoAnswer) {
			r.Driver.Fault, r.Driver.Detail = FaultSilent, fmt.Sprintf("nvidia-smi did not respond within %s", driverTimeout)
		}
		return r, true
	}
	for _, row := range table.rows {
		r.GPUs = append(r.GPUs, row.gpu())
		r.Driver.Version = cmp.Or(r.Driver.Version, row.value("driver_version"))
	}
	if d.Brief {
		return r, true
	}
	program.addReport(ctx, &r, d.Processes)
	program.addInstances(ctx, r.GPUs)
	if d.Links {
		program.addLinks(ctx, r.GPUs, table.rows)
	}
	if ctx.Err() != nil {
		d.inv.Sources = append(d.inv.Sources, Source{Name: SourceSMI, Error: fmt.Sprintf("some details are missing after %s", driverTimeout)})
	}
	return r, true
}

// smiProgram is one installed nvidia-smi.
type smiProgram struct {
	name string
	run  func(ctx context.Context, name string, args ...string) ([]byte, error)
}

// call runs the program, and returns its output.
func (p smiProgram) call(ctx context.Context, args ...string) ([]byte, error) {
	return callDriver(ctx, func() ([]byte, error) { return p.run(ctx, p.name, args...) })
}

// gpuTable is the result of a query for the GPUs.
type gpuTable struct {
	rows   []gpuRow
	fields []string // the columns that this driver supports
	output string
	err    error
}

// findWorkingSMI returns the first of smiNames that lists a GPU, or else the first that is installed,
// or the zero program. In WSL, a Linux package can put an nvidia-smi on PATH that never works there.
func (d *discovery) findWorkingSMI(ctx context.Context, fields string) (first smiProgram, firstTable gpuTable) {
	for _, name := range smiNames {
		program := smiProgram{name, d.Run}
		table := program.listGPUs(ctx, strings.Split(fields, ","))
		switch {
		case len(table.rows) > 0:
			return program, table
		case first.name == "" && !errors.Is(table.err, fs.ErrNotExist):
			first, firstTable = program, table
		}
	}
	return first, firstTable
}

// listGPUs queries all GPUs. Older drivers end that query at a lost GPU, so it then queries each
// index by itself, until one yields no further GPU.
func (p smiProgram) listGPUs(ctx context.Context, fields []string) gpuTable {
	all := p.queryGPUs(ctx, fields)
	if all.err == nil || !slices.ContainsFunc(all.rows, gpuRow.isLost) {
		return all
	}
	var single []gpuRow
	for index := range maxGPUs {
		known := len(single)
		if single = appendNewRows(single, p.queryGPUs(ctx, all.fields, "-i", strconv.Itoa(index)).rows); len(single) == known {
			break
		}
	}
	all.rows = appendNewRows(single, all.rows)
	return all
}

// queryGPUs runs one query, without the fields that the driver rejects. It returns the rows even if
// the program fails, because one faulty GPU sets the exit status.
func (p smiProgram) queryGPUs(ctx context.Context, fields []string, selection ...string) gpuTable {
	for {
		out, err := p.call(ctx, append([]string{"--query-gpu=" + strings.Join(fields, ","), smiFormat}, selection...)...)
		rejected := slices.Index(fields, rejectedField(string(out)))
		if rejected < 0 {
			return gpuTable{parseGPURows(string(out), fields), fields, string(out), err}
		}
		fields = slices.Delete(slices.Clone(fields), rejected, rejected+1)
	}
}

// output returns the output of a query for details, whatever its exit status. The parsers skip the
// messages about GPUs and options that the driver does not support.
func (p smiProgram) output(ctx context.Context, args ...string) string {
	out, _ := p.call(ctx, args...) //nolint:errcheck // see above
	return string(out)
}

// addReport adds the facts of `nvidia-smi -q`: the versions in its header, and the processes.
// --query-compute-apps would omit graphics processes.
func (p smiProgram) addReport(ctx context.Context, r *NVMLReport, withProcesses bool) {
	args := []string{"-q", "-d", "COMPUTE"}
	if withProcesses {
		args[2] = "PIDS"
	}
	var working []string
	for _, g := range r.GPUs {
		if g.Fault == FaultNone {
			working = append(working, cmp.Or(g.PCI, g.UUID))
		}
	}
	if len(working) > 0 && len(working) < len(r.GPUs) {
		args = append(args, "-i", strings.Join(working, ","))
	}
	report := p.output(ctx, args...)
	r.Driver.CUDA, r.Driver.Version = cudaVersion(report), cmp.Or(r.Driver.Version, driverVersion(report))
	processes := parseProcesses(report)
	for i := range r.GPUs {
		r.GPUs[i].Processes = processes[r.GPUs[i].PCI]
	}
}

// addInstances adds the instances of GPUs whose MIG mode is on.
func (p smiProgram) addInstances(ctx context.Context, gpus []GPU) {
	if !slices.ContainsFunc(gpus, func(g GPU) bool { return g.MIG.Enabled }) {
		return
	}
	instances := parseInstances(p.output(ctx, "-L"))
	for i := range gpus {
		if gpus[i].MIG.Enabled {
			gpus[i].MIG.Instances = instances[gpus[i].UUID]
		}
	}
}

// addLinks adds the NVLinks and the paths between GPUs. rows has the row of each GPU. `topo -mp`
// reports the PCI path as NVML does, whereas `topo -m` hides it behind an NVLink.
func (p smiProgram) addLinks(ctx context.Context, gpus []GPU, rows []gpuRow) {
	links := parseNVLinks(p.output(ctx, "nvlink", "-R"))
	for i := range gpus {
		gpus[i].NVLinks = links[gpus[i].UUID]
	}
	if len(gpus) < 2 {
		return
	}
	paths, reads := parseMatrix(p.output(ctx, "topo", "-mp")), parseMatrix(p.output(ctx, "topo", "-p2p", "r"))
	for i := range gpus {
		for j := range gpus {
			if i != j && gpus[i].Fault == FaultNone && gpus[j].Fault == FaultNone {
				pair := [2]string{rows[i]["index"], rows[j]["index"]}
				gpus[i].addPeer(Peer{PCI: gpus[j].PCI, Path: pathName(paths[pair]), Copy: reads[pair] == "OK"})
			}
		}
	}
}

// smiFault classifies the output of a query that lists no GPU. err may be nil.
func smiFault(out string, err error) (Fault, string) {
	detail := ""
	for line := range strings.Lines(out) {
		if line = strings.TrimSpace(line); line != "" && line[0] != '[' { // HAMi's log lines start with a bracket.
			detail = plaintext.Truncate(line, maxValue, "")
			break
		}
	}
	if detail == "" && err != nil {
		detail = err.Error()
	}
	switch low := strings.ToLower(out); {
	case strings.Contains(low, "version mismatch"):
		return FaultMismatch, detail
	case strings.Contains(low, "couldn't communicate with the nvidia driver"), strings.Contains(low, "driver not loaded"):
		return FaultNoDriver, detail
	case strings.Contains(low, "couldn't find libnvidia-ml"), strings.Contains(low, "libnvidia-ml.so"):
		return FaultNoLibrary, detail
	case strings.Contains(low, "insufficient permission"):
		return FaultPermission, detail
	case strings.Contains(low, "no devices were found"), detail == "":
		return FaultNone, "" // The driver works, but has no GPUs.
	}
	return FaultOther, detail
}
