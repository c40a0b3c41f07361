// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package plan

import (
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/internal/base/bytesize"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/catalogue"
)

// catalogueView is a device of the catalogue, with what plans take of it.
type catalogueView struct {
	catalogue.Entry
	Planned plannedView `json:"planned"`
}

// plannedView are the rates that a plan takes: published, not measured.
type plannedView struct {
	Rates        []plannedRate `json:"rates"`
	Memory       float64       `json:"memory_bytes_per_second"`
	Expansion    float64       `json:"expansion_bytes_per_second"`
	HostToDevice float64       `json:"host_to_device_bytes_per_second"`
	Peer         float64       `json:"peer_bytes_per_second"`
	Spread       float64       `json:"spread"`

	Kernels     map[string]float64 `json:"kernels,omitempty"` // by role, as a cluster file has them
	Dequantise  map[string]float64 `json:"expansion_by_format,omitempty"`
	ComputeInt8 float64            `json:"compute_int8_flops_per_second,omitempty"`
}

type plannedRate struct {
	DType     placement.DType `json:"dtype"`
	Linear    float64         `json:"linear_flops_per_second"`
	Attention float64         `json:"attention_flops_per_second"`
}

func newDevices(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "devices",
		Short: "List the GPUs and CPUs that a cluster file can name",
		Long: `Lists the devices that a cluster file or --what-if can name, with their published
memory and speed and the source of each specification. It needs no cluster.
"distorch nodes" shows the devices of your own machines.

JSON and YAML also have the rates that plans assume for each device.`,
		Example: `# List the known devices.
distorch devices

# Include the rates that plans assume.
distorch devices -o json`,
		Args: cmdutil.Args(0),
	}
	format := cmdutil.AddOutputFlag(cmd)
	cmd.RunE = func(*cobra.Command, []string) error {
		var views []catalogueView
		var rows [][]string
		for _, e := range catalogue.Entries() {
			d := e.Device(e.Name)
			v := catalogueView{Entry: e, Planned: plannedView{Memory: d.Memory, Expansion: d.DequantiseRate, HostToDevice: d.HostToDevice, Peer: d.Peer, Spread: d.Spread}}
			v.Planned.Kernels, v.Planned.Dequantise, v.Planned.ComputeInt8 = d.KernelRates, d.Dequantise.ByName(), d.ComputeInt8
			peaks := make([]string, len(e.Peaks))
			for i, p := range e.Peaks {
				peaks[i] = fmt.Sprintf("%s %.4g", p.DType, p.FLOPs/1e12)
				v.Planned.Rates = append(v.Planned.Rates, plannedRate{d.Rates[i].DType, d.Rates[i].Linear, d.Rates[i].Attention})
			}
			memory := "the host's"
			if e.Memory > 0 {
				memory = bytesize.Memory(e.Memory)
			}
			views = append(views, v)
			rows = append(rows, []string{e.Name, e.Title, memory, output.Rate(e.MemoryBandwidth, "B"), strings.Join(peaks, ", "), e.PCIe.String(), e.Source})
		}
		if *format != output.Table {
			return output.Write(env.Stdout, *format, views)
		}
		return output.WriteTable(env.Stdout, []string{"NAME", "DEVICE", "MEMORY", "BANDWIDTH", "TFLOP/S", "PCIE", "PUBLISHED IN"}, rows)
	}
	return cmd
}
