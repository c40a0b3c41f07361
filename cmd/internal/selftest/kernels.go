// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package selftest

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/agent/diagnose"
	"github.com/distorch/distorch/agent/trial"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/tensor"
)

// kernelTimeout leaves time for the other kernels after one that hangs.
const kernelTimeout = 20 * time.Second

// tryKernels runs the kernel trial at image size, or at video size for the kernels that ran at image
// size. It stores nothing, so the agent's choice of kernels does not change.
func (p *Prober) tryKernels(ctx context.Context, req Request, out *Reporter) error {
	o, sizeName := trial.Options{Size: trial.ImageSize(), Kernels: kernels.Candidates(), Timeout: kernelTimeout}, "image"
	if req.Probe == CheckVideo {
		o.Size, o.Kernels, sizeName = trial.VideoSize(), req.GPU.Kernels, "video"
	}
	switch {
	case len(o.Kernels) == 0:
		return nil
	case req.Probe == CheckVideo && req.GPU.SharedWith != "":
		out.Skip("video size needs several GB, and %s", req.GPU.SharedWith)
		return nil
	}
	// The trial ends before the parent's timeout, so that its finished results are reported.
	limited, cancel := context.WithTimeout(ctx, req.Timeout-time.Second)
	defer cancel()
	gpus, err := p.selectGPUs(ctx, req.Machine, []GPU{req.GPU}, out)
	if err != nil {
		return err
	}
	o.DTypes = []tensor.DType{computeDType(gpus[0].device)}
	out.Begin("trying the fused kernels at " + sizeName + " size")
	results, err := trial.Run(limited, p.torch, req.GPU.ID, o)
	ran := reportKernels(results, o.Size, sizeName, req.Machine.Findings, out)
	req.Machine.GPUs[slices.IndexFunc(req.Machine.GPUs, func(g GPU) bool { return g.ID == req.GPU.ID })].Kernels = ran
	out.Update(req.Machine)
	if err == nil && len(ran) == 0 {
		out.Add(diagnose.Finding{Severity: diagnose.Note, Text: "no fused kernel runs at " + sizeName + " size; the reasons are above"}, nil)
	}
	if err != nil && limited.Err() != nil {
		var names []string
		for _, k := range o.Kernels[len(results):] {
			names = append(names, k.String())
		}
		out.Skip("no time was left for %s at %s size", strings.Join(names, ", "), sizeName)
		return nil
	}
	return skipIfFull(err, out)
}

// reportKernels reports the results of a trial, and returns the kernels that ran correctly. It
// does not repeat the known findings.
func reportKernels(results []trial.Result, size trial.Size, sizeName string, known []diagnose.Finding, out *Reporter) (ran []kernels.Kernel) {
	var leftOut []diagnose.KernelTrial
	for _, r := range results {
		switch {
		case r.Transient && r.Seconds == 0:
			out.Skip("%v at %s size: too little GPU memory is free", r.Kernel, sizeName)
			continue
		case r.Reason != "" && !r.Slower:
			leftOut = append(leftOut, diagnose.NewKernelTrial(out.subject, r.Trial))
			continue
		}
		ran = append(ran, r.Kernel)
		at := sizeName + " size"
		if r.Size != size {
			at = fmt.Sprintf("%d tokens (%s does not fit)", r.Size.Tokens, at)
		}
		f := diagnose.Finding{Severity: diagnose.OK, Text: fmt.Sprintf("%v at %s: %s, %.2f times as fast as the reference, peak %v (%s)",
			r.Kernel, at, output.Seconds(r.Seconds), r.Speedup, r.TempBytes, r.Library)}
		if r.Slower {
			f.Severity, f.Text = diagnose.Note, f.Text+"; it is too slow to be chosen"
		}
		out.Add(f, map[string]float64{"tokens": float64(r.Size.Tokens), "seconds": r.Seconds, "speedup": r.Speedup, "peak_bytes": float64(r.TempBytes), "relative_error": r.RelativeError})
	}
	for _, f := range diagnose.Kernels(leftOut) {
		if sizeName == "video" {
			f.Text = "at video size, " + f.Text
		}
		if !slices.Contains(known, f) {
			out.Add(f, nil)
		}
	}
	return ran
}
