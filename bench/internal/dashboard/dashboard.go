// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package dashboard measures the dashboard and the hardware guide. It needs Node.js and Chromium.
//
// Only the command bench imports it.
package dashboard

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"

	"github.com/distorch/distorch/bench/internal/harness"
)

// MeasureGuide measures the module that `make site` builds, in Node.js.
func MeasureGuide(ctx context.Context, o *harness.Options, r *harness.Report) error {
	var m struct{ GzippedBytes, TwoMachinesMs, EightMachinesMs float64 }
	if err := runPageScript(ctx, o, &m, "module-figures.mjs", strconv.Itoa(o.Rounds)); err != nil {
		return err
	}
	const method = "the slower of FLUX.1 and WAN 2.1, in Node.js"
	r.Row("size of the module", fmt.Sprintf("%.2f MB", m.GzippedBytes/1e6), harness.Verdict("≤ 3.5 MB", m.GzippedBytes <= 3.5e6), "gzipped")
	r.Row("a plan for two machines", fmt.Sprintf("%.0f ms", m.TwoMachinesMs), harness.Verdict("≤ 200 ms", m.TwoMachinesMs <= 200), method)
	r.Row("a plan for eight machines", fmt.Sprintf("%.0f ms", m.EightMachinesMs), harness.Verdict("≤ 1 s", m.EightMachinesMs <= 1000), method)
	return nil
}

// Measure measures the page in Chromium, on a cluster of 64 real agents.
func Measure(ctx context.Context, o *harness.Options, r *harness.Report) error {
	var m struct {
		Machines  int       `json:"machines"`
		Bytes     float64   `json:"page_bytes"`
		FirstView []float64 `json:"first_view_seconds"`
		Shares    []float64 `json:"core_shares"`
	}
	if err := runPageScript(ctx, o, &m, "figures.mjs", strconv.Itoa(o.Rounds)); err != nil {
		return err
	}
	r.Row("size of the page", fmt.Sprintf("%.1f kB", m.Bytes/1e3), harness.Verdict("≤ 100 kB", m.Bytes <= 100e3), "gzipped, as the browser received it")
	first, share := harness.Median(m.FirstView), harness.Median(m.Shares)
	r.Row(fmt.Sprintf("first view of %d machines", m.Machines), fmt.Sprintf("%.2f s", first), harness.Verdict("≤ 1 s", first <= 1),
		"from a reload with an empty cache to the painted list")
	r.Row(fmt.Sprintf("updates of %d machines", m.Machines), fmt.Sprintf("%.1f %%", 100*share), harness.Verdict("≤ 5 %", share <= 0.05),
		"of one core, for the page's process, while three machines generate images")
	return nil
}

// runPageScript runs a script of test/page and decodes the JSON that it prints.
func runPageScript(ctx context.Context, o *harness.Options, result any, script string, args ...string) error {
	cmd := exec.CommandContext(ctx, "node", append([]string{filepath.Join("test", "page", script)}, args...)...)
	cmd.Env, cmd.Stderr = append(os.Environ(), "DISTORCH_BIN="+o.Binary), os.Stderr
	out, err := cmd.Output()
	if err != nil {
		return fmt.Errorf("run %s, which needs Node.js and Chromium (use `make bench-page`): %w", script, err)
	}
	if err := json.Unmarshal(out, result); err != nil {
		return fmt.Errorf("read the output of %s: %w", script, err)
	}
	return nil
}
