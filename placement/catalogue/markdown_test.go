// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package catalogue

import (
	"fmt"
	"strings"

	"github.com/distorch/distorch/internal/kernels"
)

// Markdown is the catalogue's tables for docs/reference/devices.md: the fractions, the
// published figures, and what they are planned with.
func Markdown() string {
	var b strings.Builder
	b.WriteString("### Fractions of the peak\n\n| tier | linear | attention | why |\n|---|---|---|---|\n")
	for _, f := range Fractions() {
		fmt.Fprintf(&b, "| %s | %.2f | %.2f | %s |\n", f.Tier, f.Linear, f.Attention, f.Reason)
	}
	writeKernelRates(&b)
	b.WriteString("\n### Devices\n\nPublished figures; rates are dense TFLOP/s with sums in float32.\n\n")
	b.WriteString("| name | device | tier | memory | GB/s | bf16 | f16 | f32 | PCIe | fabric GB/s | source |\n|---|---|---|---|---|---|---|---|---|---|---|\n")
	for _, e := range Entries() {
		memory, fabric, note := "the host's", "", ""
		if e.Memory > 0 {
			memory = e.Memory.String()
		}
		if e.Fabric > 0 {
			fabric = fmt.Sprintf("%g", e.Fabric/giga)
		}
		if e.Note != "" {
			note = "; " + e.Note
		}
		name := "`" + strings.Join(append([]string{e.Name}, e.Aliases...), "`, `") + "`"
		fmt.Fprintf(&b, "| %s | %s | %s | %s | %g |", name, e.Title, e.Tier, memory, e.MemoryBandwidth/giga)
		for _, p := range e.Peaks {
			fmt.Fprintf(&b, " %.4g |", p.FLOPs/tera)
		}
		fmt.Fprintf(&b, " %s | %s | %s%s |\n", e.PCIe, fabric, e.Source, note)
	}
	return b.String()
}

// writeKernelRates writes the planning rates of one GPU of each architecture.
func writeKernelRates(b *strings.Builder) {
	b.WriteString("\n### Kernel rates\n\nPlanning rates in TFLOP/s for bf16, derived and not measured, for one GPU of each architecture.\n\n")
	b.WriteString("| name | architecture | linear | int8 | fp8 | mxfp8 | nvfp4 | `--compute int8` | attention | 8-bit attention |\n|---|---|--:|--:|--:|--:|--:|--:|---|--:|\n")
	cell := func(rate float64) string {
		if rate == 0 {
			return " |"
		}
		return fmt.Sprintf(" %.0f |", rate/tera)
	}
	for _, name := range []string{"rtx2080ti", "rtx3090", "rtx4090", "rtx5090", "rx6800", "rx7900xtx", "rx9070xt", "v100-pcie", "h200-sxm", "mi300x"} {
		e, _ := Lookup(name) //nolint:errcheck // the names are the catalogue's
		d := e.Device("")
		fmt.Fprintf(b, "| `%s` | %s |%s", name, e.Architecture, cell(d.Rates[0].Linear))
		for _, role := range []kernels.Role{kernels.Int8, kernels.FP8, kernels.MXFP8, kernels.NVFP4} {
			b.WriteString(cell(d.KernelRates[string(role)]))
		}
		fmt.Fprintf(b, "%s %s%s%s\n", cell(d.ComputeInt8), e.generation().attention, cell(d.Rates[0].Attention), cell(d.KernelRates[string(kernels.Attention)]))
	}
}
