// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package selftest

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"time"

	"github.com/distorch/distorch/agent/diagnose"
	"github.com/distorch/distorch/internal/base/plaintext"
)

const (
	// totalTime leaves 8 s of the promised two minutes for stopping the child and cleaning up.
	totalTime = 112 * time.Second
	// minTime is the least time with which a probe is started.
	minTime = 2 * time.Second
	// hangTime is the silence after which a probe is stopped. longHangTime is for probes that load
	// PyTorch from a cold disk, or compile kernels.
	hangTime, longHangTime = 30 * time.Second, 50 * time.Second
	// machineHangTime exceeds plain doctor's own timeout for PyTorch, so that its other facts arrive.
	machineHangTime = 70 * time.Second
	// maxErrorBytes bounds an error in the report.
	maxErrorBytes = 800
)

// step is one probe in the schedule.
type step struct {
	probe   string
	gpu     int           // index in Machine.GPUs, or wholeMachine
	timeout time.Duration // for each message of the probe
}

const wholeMachine = -1

// firstSteps find the GPUs.
func firstSteps() []step {
	return []step{{CheckMachine, wholeMachine, machineHangTime}, {CheckTorch, wholeMachine, longHangTime}}
}

// laterSteps returns the schedule for n GPUs. A probe that makes progress is allowed to finish, because
// stopping it costs another start of PyTorch. A slow machine therefore skips the last steps.
func laterSteps(n int) (steps []step) {
	once := func(probe string) { steps = append(steps, step{probe, wholeMachine, hangTime}) }
	eachGPU := func(probe string, timeout time.Duration) {
		for gpu := range n {
			steps = append(steps, step{probe, gpu, timeout})
		}
	}
	once(CheckService)
	eachGPU(CheckGolden, hangTime)
	eachGPU(CheckRecorded, hangTime)
	eachGPU(CheckBlock, hangTime)
	if n > 0 {
		once(CheckTransfer)
		once(CheckPinning)
	}
	eachGPU(CheckLending, hangTime)
	eachGPU(CheckRecovery, hangTime)
	eachGPU(CheckCodec, hangTime)
	once(CheckLink)
	once(CheckDemo)
	eachGPU(CheckKernel, longHangTime)
	eachGPU(CheckVideo, longHangTime)
	return steps
}

// Options configure Run.
type Options struct {
	// Start starts a process that calls Serve.
	Start func() (*Child, error)
	// Scratch is a folder for the probes' files.
	Scratch string
	// Progress receives the activity that is running.
	Progress func(activity string)
}

// Report is the outcome of Run.
type Report struct {
	Machine Machine  `json:"-"`
	Seconds float64  `json:"seconds"`
	Results []Result `json:"results"`
}

// runner is one call of Run.
type runner struct {
	Options
	report   Report
	deadline time.Time
	child    *Child // nil while none runs
}

// Run runs all probes. It fails only if ctx ends or no child can be started.
func Run(ctx context.Context, o Options) (Report, error) {
	began := time.Now()
	r := &runner{Options: o, deadline: began.Add(totalTime)}
	defer r.stopChild()
	err := r.runSteps(ctx, firstSteps())
	if err == nil && len(r.report.Machine.GPUs) == 0 {
		r.add(step{probe: "gpu", gpu: wholeMachine}, Skipped, "no GPU can be tested, so the checks golden, recorded, block, transfer, pinning, lending, recovery, codec and kernel did not run", "")
	}
	if err == nil {
		err = r.runSteps(ctx, laterSteps(len(r.report.Machine.GPUs)))
	}
	r.report.Seconds = time.Since(began).Round(100 * time.Millisecond).Seconds()
	return r.report, err
}

func (r *runner) runSteps(ctx context.Context, steps []step) error {
	for _, s := range steps {
		if time.Until(r.deadline) < minTime {
			r.add(s, Skipped, "no time was left of the two minutes", r.timeAdvice())
			continue
		}
		if err := r.runStep(ctx, s); err != nil {
			return err
		}
	}
	return nil
}

// runStep runs one probe, and stops the child unless the probe succeeds.
func (r *runner) runStep(ctx context.Context, s step) (err error) {
	if r.child == nil {
		if r.child, err = r.Start(); err != nil {
			return fmt.Errorf("start the process for the self-test: %w", err)
		}
	}
	req := Request{Probe: s.probe, GPU: r.gpuOf(s), Machine: r.report.Machine, Scratch: r.Scratch, Timeout: min(s.timeout, time.Until(r.deadline))}
	// A write can block. If it fails, the child has exited, which the loop below reports.
	go json.NewEncoder(r.child.in).Encode(req) //nolint:errcheck
	activity, end := "starting the probe", time.After(time.Until(r.deadline))
	for {
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-end:
			r.add(s, Skipped, "the two minutes ended while "+activity, r.timeAdvice())
			return nil
		case <-time.After(s.timeout):
			r.add(s, diagnose.Broken, fmt.Sprintf("the probe hung for %.0f s while %s, and was stopped", s.timeout.Seconds(), activity), hangAdvice)
			r.stopChild()
			return nil
		case m, open := <-r.child.messages:
			if !open {
				r.add(s, diagnose.Broken, fmt.Sprintf("the probe's process ended while %s: %s", activity, r.stopChild()), reportAdvice)
				return nil
			}
			activity = cmp.Or(m.Activity, activity)
			r.record(s, m)
			if m.Error != "" { // The driver's state may be damaged, so the next probe gets a new process.
				r.add(s, diagnose.Broken, fmt.Sprintf("failed while %s: %s", activity, m.Error), reportAdvice)
				r.stopChild()
			}
			if m.Done {
				return nil
			}
		}
	}
}

const (
	reportAdvice = "update the GPU driver and PyTorch; if it fails again, send this report"
	hangAdvice   = "run the test again, because PyTorch's first start can be slow; if it hangs again, send this report"
)

func (r *runner) record(s step, m message) {
	switch {
	case m.Result != nil:
		r.report.Results = append(r.report.Results, *m.Result)
	case m.Machine != nil:
		r.report.Machine = *m.Machine
	case m.Activity != "" && s.gpu != wholeMachine:
		r.Progress(string(r.gpuOf(s).ID) + ": " + m.Activity)
	case m.Activity != "":
		r.Progress(m.Activity)
	}
}

func (r *runner) timeAdvice() string {
	if len(r.report.Machine.GPUs) > 1 {
		return "test one GPU at a time, by setting CUDA_VISIBLE_DEVICES to its number"
	}
	return "run the test again on an idle machine"
}

func (r *runner) gpuOf(s step) GPU {
	if s.gpu == wholeMachine {
		return GPU{}
	}
	return r.report.Machine.GPUs[s.gpu]
}

// add reports a result of the parent's own. It omits a fix that the report has given already.
func (r *runner) add(s step, severity diagnose.Severity, text, fix string) {
	if slices.ContainsFunc(r.report.Results, func(o Result) bool { return o.Mend == fix }) {
		fix = ""
	}
	if s.probe == CheckVideo {
		text = "video size: " + text
	}
	f := diagnose.Finding{Severity: severity, Check: checkOf(s.probe), Subject: string(r.gpuOf(s).ID), Text: plaintext.Truncate(text, maxErrorBytes, "..."), Mend: fix}
	r.report.Results = append(r.report.Results, Result{Finding: f})
}

// stopChild stops the child, if one runs, and returns how it ended.
func (r *runner) stopChild() (exit string) {
	if r.child != nil {
		exit, r.child = r.child.stop(), nil
	}
	return exit
}
