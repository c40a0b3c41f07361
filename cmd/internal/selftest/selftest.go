// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package selftest runs the probes of `distorch doctor --gpu` within a fixed time.
//
// Run is the parent: it schedules the probes, and sends them one at a time to a child process, which
// calls Serve. A child that fails, crashes or hangs is replaced, so one probe cannot stop the others.
// Probes that succeed share a child, because each start of PyTorch takes seconds.
//
// Only the doctor command imports this package. No child process outlives Run.
package selftest

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/distorch/distorch/agent/diagnose"
	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/internal/base/nodename"
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/tensor"
)

// Skipped is the severity of a test that did not run. The text gives the reason.
const Skipped diagnose.Severity = "skipped"

// The probes. A result's check is the name of its probe, but CheckVideo reports as CheckKernel.
const (
	CheckMachine  = "machine"
	CheckTorch    = "torch"
	CheckService  = "service"
	CheckGolden   = "golden"
	CheckRecorded = "recorded"
	CheckCodec    = "codec"
	CheckBlock    = "block"
	CheckTransfer = "transfer"
	CheckPinning  = "pinning"
	CheckLending  = "lending"
	CheckRecovery = "recovery"
	CheckLink     = "link"
	CheckDemo     = "demo"
	CheckKernel   = "kernel"
	CheckVideo    = "video"
)

// Result is one line of the report.
type Result struct {
	diagnose.Finding
	// Measurements repeats the numbers of the text. Each name ends with its unit.
	Measurements map[string]float64 `json:"measurements,omitempty"`
}

// Machine is what earlier probes have found, for the later ones.
type Machine struct {
	Node     nodename.On
	Findings []diagnose.Finding // of plain doctor
	Facts    *diagnose.Facts    // nil if the first probe failed
	ViaAgent bool               // the running agent collected the facts, under its own account
	SeenGPUs int                // by PyTorch under this account
	GPUs     []GPU              // that the probes may use
	Reached  []string           // names of the nodes that can run the demo
}

// GPU is a GPU that has enough free memory for the probes.
type GPU struct {
	ID engine.DeviceID
	// SharedWith describes the other users of the GPU, if a probe must leave memory for them.
	SharedWith string
	// Announced is the size that the running agent offers to plans. It is 0 without an agent.
	Announced tensor.Bytes
	Kernels   []kernels.Kernel // that ran at image size
}

// Request asks the child to run one probe.
type Request struct {
	Probe   string
	GPU     GPU // zero for a probe of the whole machine
	Machine Machine
	Scratch string        // an existing folder, which the parent removes
	Timeout time.Duration // that the probe should take at most
}

// message is one line that the child writes.
type message struct {
	Activity string   `json:",omitempty"`
	Result   *Result  `json:",omitempty"`
	Machine  *Machine `json:",omitempty"`
	Done     bool     `json:",omitempty"`
	Error    string   `json:",omitempty"` // with Done
}

// Probe runs one test. An error is reported as a broken result.
type Probe func(ctx context.Context, req Request, out *Reporter) error

// Reporter sends a probe's results to the parent at once, so that they survive a later crash.
type Reporter struct {
	check, subject string
	send           func(message)
}

// Begin names the activity that starts now, for the progress display and for the report of a hang.
func (r *Reporter) Begin(activity string) { r.send(message{Activity: activity}) }

// heartbeat restarts the probe's timeout, so that a slow activity is not reported as a hang.
func (r *Reporter) heartbeat() { r.send(message{}) }

// Update replaces the Machine of later requests.
func (r *Reporter) Update(m Machine) { r.send(message{Machine: &m}) }

// Add reports a result. Its check and subject default to the probe's name and GPU.
func (r *Reporter) Add(f diagnose.Finding, measurements map[string]float64) {
	if f.Check == "" {
		f.Check = r.check
	}
	if f.Subject == "" {
		f.Subject = r.subject
	}
	r.send(message{Result: &Result{f, measurements}})
}

// Skip reports that a test did not run, and why.
func (r *Reporter) Skip(format string, args ...any) {
	r.Add(diagnose.Finding{Severity: Skipped, Text: fmt.Sprintf(format, args...)}, nil)
}

// checkOf returns the check under which a probe reports.
func checkOf(probe string) string {
	if probe == CheckVideo {
		return CheckKernel
	}
	return probe
}

// Serve runs the requests from in, until in ends or ctx is cancelled. It does not wait for a probe
// that is still running then, so the caller must exit.
func Serve(ctx context.Context, in io.Reader, out io.Writer, probes map[string]Probe) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	enc := json.NewEncoder(out)
	send := func(m message) {
		if err := enc.Encode(m); err != nil { // a measurement was not a number, or the parent is gone
			if enc.Encode(message{Done: true, Error: err.Error()}) != nil {
				cancel()
			}
		}
	}
	go func() {
		defer cancel()
		for dec := json.NewDecoder(in); ; {
			var req Request
			if dec.Decode(&req) != nil {
				return
			}
			go func() { // The input stays watched, so that its end also stops a probe that hangs.
				done := message{Done: true}
				if err := runProbe(ctx, probes[req.Probe], req, send); err != nil {
					done.Error = strings.Join(strings.Fields(err.Error()), " ")
				}
				send(done)
			}()
		}
	}()
	<-ctx.Done()
}

func runProbe(ctx context.Context, probe Probe, req Request, send func(message)) error {
	if probe == nil {
		return fmt.Errorf("this build has no probe %q; distorch may have been updated during the test", req.Probe)
	}
	return probe(ctx, req, &Reporter{checkOf(req.Probe), string(req.GPU.ID), send})
}
