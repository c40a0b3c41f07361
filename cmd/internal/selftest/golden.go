// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package selftest

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	carried "github.com/distorch/distorch"
	"github.com/distorch/distorch/agent/diagnose"
	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/verify"
)

// runGoldenCases runs the embedded golden cases twice.
func runGoldenCases(ctx context.Context, g *oneGPU, req Request, out *Reporter) error {
	dir, err := os.MkdirTemp(req.Scratch, "golden")
	if err == nil {
		err = os.CopyFS(dir, carried.GoldenCases)
	}
	if err != nil {
		out.Skip("cannot write the cases to the temporary folder: %v", err)
		return nil
	}
	cases, err := fs.Glob(carried.GoldenCases, "model/arch/testdata/golden/*/*")
	if err != nil {
		return err
	}
	var passes [2][]verify.Record
	for i := range passes {
		for _, c := range cases {
			out.Begin(fmt.Sprintf("running golden cases (pass %d of 2)", i+1))
			// The first pass also checks dequantising at each use. Its output must be bit-identical.
			layout := verify.Layout{Engines: []engine.Engine{g}, Stored: i == 0}
			if err := verify.Run(ctx, layout, []string{filepath.Join(dir, c)}, func(r verify.Record) { passes[i] = append(passes[i], r) }); err != nil {
				return err
			}
		}
		passes[i] = slices.DeleteFunc(passes[i], func(r verify.Record) bool { return r.DType == "bf16" && !slices.Contains(g.device.DTypes, tensor.BF16) })
	}
	if slices.ContainsFunc(slices.Concat(passes[:]...), func(r verify.Record) bool { return errors.Is(r.Err, engine.ErrNoMemory) }) {
		return engine.ErrNoMemory
	}
	f, measurements, err := judgeGolden(len(cases), passes[0], passes[1])
	if err == nil {
		out.Add(f, measurements)
	}
	return err
}

// judgeGolden compares two passes with the tolerances and with each other. It returns an error if a
// case did not run.
func judgeGolden(cases int, first, second []verify.Record) (diagnose.Finding, map[string]float64, error) {
	const fix = "undo any overclocking and update the GPU driver; if it fails again, send this report"
	worst := map[string]float64{}
	for _, r := range slices.Concat(first, second) {
		switch {
		case r.Failure != "":
			return diagnose.Finding{}, nil, fmt.Errorf("%s: %s", r.Case, r.Failure)
		case !r.OK():
			text := fmt.Sprintf("%s in %s is wrong: %s has an error of %.2g, and the tolerance is %.2g", r.Case, r.DType, r.Output, r.Error, r.Tolerance)
			if r.FirstTapOff != "" {
				text += "; the first wrong value is " + r.FirstTapOff
			}
			return diagnose.Finding{Severity: diagnose.Broken, Text: text, Mend: fix}, nil, nil
		case strings.HasPrefix(r.Output, "out"):
			worst[r.DType+"_relative_error"] = max(worst[r.DType+"_relative_error"], r.Error)
		}
	}
	if len(first) == 0 || len(first) != len(second) {
		return diagnose.Finding{}, nil, errors.New("the two passes did not give the same outputs")
	}
	for i, r := range first {
		if r.Digest != second[i].Digest {
			return diagnose.Finding{Severity: diagnose.Broken, Text: fmt.Sprintf("%s in %s gave two different results for %s", r.Case, r.DType, r.Output), Mend: fix}, nil, nil
		}
	}
	var errs []string
	for _, dtype := range []string{"f32", "bf16"} {
		if e, ok := worst[dtype+"_relative_error"]; ok {
			errs = append(errs, fmt.Sprintf("%.1e in %s", e, dtype))
		}
	}
	text := fmt.Sprintf("%d cases ran twice with bit-identical output; largest error %s", cases, strings.Join(errs, ", "))
	return diagnose.Finding{Severity: diagnose.OK, Text: text}, worst, nil
}
