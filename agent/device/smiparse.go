// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package device

import (
	"regexp"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/model/tensor"
)

// The parsers of nvidia-smi's output read each line by itself, and skip lines that they do not know.
// The driver prints errors between the lines, and so do libraries that share GPUs, such as HAMi.

const (
	// maxRows limits the processes, instances or links that are read from one output.
	maxRows = 1024
	// maxValue limits a value or a message of the driver, in bytes.
	maxValue = 256
)

var (
	uuidPattern     = regexp.MustCompile(`^(GPU-[\w-]{1,64}|[0-9a-fA-F]{8}-[0-9a-fA-F-]{27})$`)
	rejectedPattern = regexp.MustCompile(`Field "([\w.]+)" is not a valid field`)
	// The address follows "GPU ", "GPU" or "GPU1: ", depending on the driver.
	lostPattern     = regexp.MustCompile(`^Unable to \w+ the device handle for GPU(?:\d+: | ?)([0-9a-fA-F]+:[0-9a-fA-F]+:[0-9a-fA-F]+\.\d): *(.*)`)
	headingPattern  = regexp.MustCompile(`^GPU \d+: .*\(UUID: ([\w-]{1,68})\)`)
	instancePattern = regexp.MustCompile(`^\s+MIG (\S{1,32})\s.*\(UUID: (MIG-[0-9a-zA-Z/-]{8,128})\)`)
	nvLinkPattern   = regexp.MustCompile(`^\s+Link (\d{1,3}): Remote Device (\S+): Link`)
	// Driver 610 adds the labels with UMD and KMD, and announces the removal of the others.
	cudaPattern       = regexp.MustCompile(`CUDA (?:UMD )?Version\s*:\s*(\d{1,2}\.\d{1,2})\b`)
	driverPattern     = regexp.MustCompile(`(?:Driver|KMD) Version\s*:\s*(\d[\d.]{1,15})`)
	capabilityPattern = regexp.MustCompile(`^\d{1,2}\.\d$`)
)

// gpuRow has the cells of one GPU, by field. The row of a lost GPU has only pci.bus_id and lostField.
type gpuRow map[string]string

// lostField holds the driver's message about a GPU that it cannot open.
const lostField = "lost"

func (r gpuRow) isLost() bool { return r[lostField] != "" }

// value returns a cell, or "" if it is missing or unavailable, such as [N/A] or [Not Supported].
func (r gpuRow) value(field string) string {
	s := r[field]
	if strings.HasPrefix(s, "[") || s == "N/A" || len(s) > maxValue {
		return ""
	}
	return s
}

// identity returns the GPU's PCI address, or else its UUID, or "" if the line describes no GPU.
func (r gpuRow) identity() string {
	if at := address(r["pci.bus_id"]); at != "" {
		return at
	}
	return normaliseUUID(r["uuid"])
}

func (r gpuRow) gpu() GPU {
	number := func(field string) int {
		if n, ok := decimal(r[field]); ok && n <= 64 {
			return int(n)
		}
		return 0
	}
	g := GPU{
		Vendor: NVIDIA, Model: r.value("name"), UUID: normaliseUUID(r["uuid"]), PCI: address(r["pci.bus_id"]), NUMA: -1, Minor: -1,
		MemoryTotal: mebibytes(r["memory.total"]), MemoryUsed: mebibytes(r["memory.used"]), MemoryFree: mebibytes(r["memory.free"]),
		PCIe: PCIe{
			Generation: number("pcie.link.gen.current"), MaxGeneration: number("pcie.link.gen.max"),
			Width: number("pcie.link.width.current"), MaxWidth: number("pcie.link.width.max"),
		},
		Architecture: capability(r["compute_cap"]), MIG: MIG{Enabled: r["mig.mode.current"] == "Enabled"}, Display: r["display_active"] == "Enabled",
	}
	mode := strings.ToLower(strings.ReplaceAll(r["compute_mode"], " ", "_"))
	if slices.Contains([]string{ModeDefault, ModeExclusiveProcess, ModeExclusiveThread, ModeProhibited}, mode) {
		g.ComputeMode = mode
	}
	for _, cell := range r {
		switch {
		case r.isLost() || cell == "[GPU is lost]":
			g.Fault = FaultLost
		case cell == "[GPU requires reset]" && g.Fault == FaultNone:
			g.Fault = FaultReset
		}
	}
	return g
}

// parseGPURows parses the output of --query-gpu. A GPU that this user may not open is omitted, like one
// that a container was not given.
func parseGPURows(text string, fields []string) (rows []gpuRow) {
	for line := range strings.Lines(text) {
		row := gpuRow{}
		if m := lostPattern.FindStringSubmatch(line); m == nil {
			for i, cell := range strings.SplitN(line, ",", len(fields)+1) {
				if i < len(fields) {
					row[fields[i]] = strings.TrimSpace(cell)
				}
			}
		} else if !strings.Contains(m[2], "Insufficient Permissions") {
			row["pci.bus_id"], row[lostField] = m[1], line
		}
		rows = appendNewRows(rows, []gpuRow{row})
	}
	return rows
}

// appendNewRows appends the rows that identify a further GPU, up to maxGPUs.
func appendNewRows(rows, more []gpuRow) []gpuRow {
	for _, row := range more {
		id := row.identity()
		if id != "" && len(rows) < maxGPUs && !slices.ContainsFunc(rows, func(known gpuRow) bool { return known.identity() == id }) {
			rows = append(rows, row)
		}
	}
	return rows
}

// normaliseUUID returns a GPU's UUID with the prefix GPU-, or "" if s is none. A Jetson's driver omits the
// prefix, and the PyTorch engine always has it.
func normaliseUUID(s string) string {
	if !uuidPattern.MatchString(s) {
		return ""
	}
	return "GPU-" + strings.TrimPrefix(s, "GPU-")
}

// capability formats a compute capability as compilers do: 8.6 becomes sm_86.
func capability(s string) string {
	if !capabilityPattern.MatchString(s) {
		return ""
	}
	return "sm_" + strings.Replace(s, ".", "", 1)
}

func mebibytes(s string) tensor.Bytes {
	n, ok := decimal(s)
	if !ok || n > 1<<30 {
		return 0
	}
	return tensor.Bytes(n) * tensor.MiB
}

// parseProcesses parses the output of `nvidia-smi -q -d PIDS`, and returns the processes by PCI address.
func parseProcesses(text string) map[string][]Process {
	out := map[string][]Process{}
	gpu, count := "", 0
	var current *Process
	for line := range strings.Lines(text) {
		if heading, ok := strings.CutPrefix(line, "GPU "); ok {
			gpu, current = address(strings.TrimSpace(heading)), nil
			continue
		}
		label, value, _ := strings.Cut(line, ":")
		switch label, value = strings.TrimSpace(label), strings.TrimSpace(value); {
		case label == "Process ID":
			current = nil
			if pid, ok := decimal(value); ok && pid < 1<<31 && gpu != "" && count < maxRows {
				out[gpu] = append(out[gpu], Process{PID: int(pid)})
				current = &out[gpu][len(out[gpu])-1]
				count++
			}
		case current == nil:
		case label == "Type": // C, G, C+G or M+C
			current.Graphics = strings.Contains(value, "G")
		case label == "Name":
			current.Name = program(value)
		case label == "Used GPU Memory":
			current.Memory = mebibytes(strings.TrimSuffix(value, " MiB"))
		}
	}
	return out
}

// program returns the base name of a Unix or Windows program, or "" if the driver hides it. Some
// programs, such as browsers, have their options in the name.
func program(name string) string {
	if slices.Contains([]string{"Insufficient Permissions", "Not Found", "N/A"}, strings.Trim(name, "[]")) {
		return ""
	}
	name, _, _ = strings.Cut(name, " --")
	if i := strings.LastIndexAny(name, `/\`); i >= 0 {
		name = name[i+1:]
	}
	return plaintext.Truncate(name, 128, "")
}

// parseSections parses an output that has a heading with each GPU's UUID. It returns an item for each
// line that matches pattern, by UUID.
func parseSections[T any](text string, pattern *regexp.Regexp, item func(match []string) T) map[string][]T {
	out := map[string][]T{}
	gpu, count := "", 0
	for line := range strings.Lines(text) {
		if m := headingPattern.FindStringSubmatch(line); m != nil {
			gpu = normaliseUUID(m[1])
		} else if m := pattern.FindStringSubmatch(line); m != nil && gpu != "" && count < maxRows {
			out[gpu] = append(out[gpu], item(m))
			count++
		}
	}
	return out
}

// parseInstances parses the output of `nvidia-smi -L`, and returns the MIG instances by GPU UUID.
func parseInstances(text string) map[string][]MIGInstance {
	return parseSections(text, instancePattern, func(m []string) MIGInstance { return MIGInstance{UUID: m[2], Model: m[1]} })
}

// parseNVLinks parses the output of `nvidia-smi nvlink -R`, and returns the active links by GPU UUID.
func parseNVLinks(text string) map[string][]NVLink {
	return parseSections(text, nvLinkPattern, func(m []string) NVLink {
		link, _ := decimal(m[1])
		return NVLink{Link: int(link), Remote: address(m[2])}
	})
}

// parseMatrix parses a matrix of `nvidia-smi topo`, and returns its cells by the indices of two GPUs.
// The columns have the order of the rows. The heading is not read, because it has terminal escapes.
func parseMatrix(text string) map[[2]string]string {
	var indices []string
	var rows [][]string
	for line := range strings.Lines(text) {
		cells := strings.Fields(line)
		diagonal := 1 + len(rows)
		if len(cells) <= diagonal || cells[diagonal] != "X" || len(rows) == maxGPUs {
			continue
		}
		if index, isGPU := strings.CutPrefix(cells[0], "GPU"); isGPU {
			indices, rows = append(indices, index), append(rows, cells[1:])
		}
	}
	out := map[[2]string]string{}
	for i, row := range rows {
		for j, cell := range row[:min(len(row), len(rows))] {
			out[[2]string{indices[i], indices[j]}] = cell
		}
	}
	return out
}

// pathName returns Peer.Path for a cell of `nvidia-smi topo -mp`, or "".
func pathName(cell string) string {
	return map[string]string{"PIX": pathSingleSwitch, "PXB": pathMultipleSwitches, "PHB": pathHostBridge, "NODE": pathNode, "SYS": pathSystem}[cell]
}

// rejectedField returns the field that nvidia-smi refuses to query, or "".
func rejectedField(text string) string { return firstGroup(rejectedPattern, text) }

// cudaVersion returns the newest CUDA version that the driver supports, from the header of a report, or "".
func cudaVersion(report string) string { return firstGroup(cudaPattern, report) }

// driverVersion returns the driver's version from the header of a report, or "".
func driverVersion(report string) string { return firstGroup(driverPattern, report) }

func firstGroup(pattern *regexp.Regexp, text string) string {
	if m := pattern.FindStringSubmatch(text); m != nil {
		return m[1]
	}
	return ""
}
