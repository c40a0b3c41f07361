// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package parallel measures pipeline, sequence, tensor and step parallelism, in one process and over slow links.
//
// The command bench and the package gpu import it.
package parallel

import (
	"bytes"
	"context"
	"errors"
	"os"
	"path/filepath"

	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/synthetic"
	"github.com/distorch/distorch/model/safetensors"
)

// MeasureStages measures the cost of splitting the small model into three stages, without a network.
func MeasureStages(ctx context.Context, o *harness.Options, r *harness.Report) error {
	path := filepath.Join(o.Dir, "stages.safetensors")
	if err := synthetic.WriteSmall(path); err != nil {
		return err
	}
	defer os.Remove(path)
	f, err := safetensors.Open(path)
	if err != nil {
		return err
	}
	defer f.Close()
	p, err := synthetic.Specialise(synthetic.SmallModel(), synthetic.SmallCompute(), synthetic.SmallWidth, synthetic.SmallHeight, synthetic.SmallText)
	if err != nil {
		return err
	}
	one, err := synthetic.OpenChain(ctx, f, p, o.Threads)
	if err != nil {
		return err
	}
	defer one.Close()
	three, err := synthetic.OpenChain(ctx, f, p, o.Threads, synthetic.SmallCuts()...)
	if err != nil {
		return err
	}
	defer three.Close()
	times, err := harness.Alternate(ctx, o.Rounds, three.Forward, one.Forward)
	if err != nil {
		return err
	}
	if !bytes.Equal(one.Output(), three.Output()) {
		return errors.New("three stages give other bits than one")
	}
	overhead := 1/harness.MedianRatio(times[0], times[1]) - 1
	r.Figure("overhead of three stages", overhead, harness.Target{Want: 0.1, IsMax: true}, "%s and %s for a forward of hidden %d, %d+%d blocks, %d tokens in %v; equal bits",
		harness.Seconds(harness.Median(times[0])), harness.Seconds(harness.Median(times[1])), synthetic.SmallHidden, synthetic.SmallDouble, synthetic.SmallSingle, p.Dims["S"], p.Compute)
	return nil
}
