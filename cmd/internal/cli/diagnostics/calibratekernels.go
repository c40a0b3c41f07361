// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package diagnostics

import (
	"cmp"
	"fmt"

	"github.com/distorch/distorch/agent/trial"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
)

// kernelTrialView is the result of one kernel on one device, in one compute dtype.
type kernelTrialView struct {
	Device  string  `json:"device"`
	Kernel  string  `json:"kernel"`
	DType   string  `json:"dtype"`
	Library string  `json:"library,omitempty"`
	Reason  string  `json:"reason,omitempty"` // why it is left out; absent if it passed
	Speedup float64 `json:"speedup,omitempty"`
	Rate    float64 `json:"rate,omitempty"`
}

func kernelTrialViews(records []trial.Record) (views []kernelTrialView) {
	for _, record := range records {
		for _, r := range record.Results {
			views = append(views, kernelTrialView{string(record.Device), r.String(), r.DType, r.Library, r.Reason, r.Speedup, r.Rate})
		}
	}
	return views
}

// writeKernelTrials prints a table. A kernel that is left out of several dtypes for one reason has one row.
func writeKernelTrials(p *cmdutil.Printer, views []kernelTrialView) {
	var rows [][]string
	for i, v := range views {
		if last := views[max(0, i-1)]; i > 0 && v.Reason != "" && last.Reason == v.Reason && last.Kernel == v.Kernel && last.Device == v.Device {
			rows[len(rows)-1][2] += "," + v.DType
			continue
		}
		speedup := "-"
		if v.Speedup > 0 {
			speedup = fmt.Sprintf("%.2f", v.Speedup)
		}
		rows = append(rows, []string{v.Device, v.Kernel, v.DType, speedup, cmp.Or(v.Reason, "passed: "+v.Library)})
	}
	if len(rows) > 0 {
		p.Table([]string{"DEVICE", "KERNEL", "DTYPE", "SPEED-UP", "TRIAL"}, rows)
	}
}
