// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package network

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"time"

	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/synthetic"
	"github.com/distorch/distorch/internal/testing/cluster"
	"github.com/distorch/distorch/internal/testing/weights"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/tensor"
)

// copyLink is the rate of each machine's link, in bits per second.
const copyLink = 1_000_000_000

// MeasureCopy compares the rate of `distorch models fetch` with that of the link.
func MeasureCopy(ctx context.Context, o *harness.Options, r *harness.Report) (err error) {
	models, err := os.MkdirTemp(o.Dir, "models-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(models)
	entries := weights.Entries(synthetic.Flux(synthetic.BlockHidden, synthetic.BlockHeads, 1, 1).Build(arch.Options{}), func(string) tensor.DType { return tensor.BF16 })
	if err := weights.Write(filepath.Join(models, "copied.safetensors"), entries); err != nil {
		return err
	}
	const memory = 6 << 30
	c, err := harness.StartCluster(ctx, o, models, copyLink, cluster.Member{Name: "a", Threads: 1, Memory: memory}, cluster.Member{Name: "b", Threads: 1, Memory: memory, Bare: true})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Stop()) }()
	if _, err := c.Command(ctx, "models", "verify"); err != nil {
		return err
	}
	var got []struct {
		Path   string  `json:"path"`
		Copied float64 `json:"copied_bytes"`
	}
	began := time.Now()
	if err := c.Query(ctx, &got, "models", "fetch", "b", "copied"); err != nil {
		return err
	}
	took := time.Since(began)
	if len(got) != 1 || got[0].Copied == 0 {
		return errors.New("nothing was copied")
	}
	rate := got[0].Copied / took.Seconds()
	r.Figure("copying to a second node ÷ link", rate*8/copyLink, harness.Target{Want: 0.8}, "%v in %s, %.0f MB/s of %.0f", tensor.Bytes(got[0].Copied), harness.Seconds(took), rate/1e6, copyLink/8e6)
	return nil
}
