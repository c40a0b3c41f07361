// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"time"

	"github.com/distorch/distorch/agent/content"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/synthetic"
	"github.com/distorch/distorch/internal/testing/weights"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/tensor"
)

var errContent = errors.New("the same file was hashed twice and gave two contents")

// MeasureHashing compares an agent's background hashing of a checkpoint with dd of the same bytes. Both have the
// lowest CPU and disk priority, so other work slows them equally.
func MeasureHashing(ctx context.Context, o *harness.Options, r *harness.Report) error {
	path := filepath.Join(o.Dir, "content.safetensors")
	entries := weights.Entries(synthetic.Flux(synthetic.BlockHidden, synthetic.BlockHeads, 1, 3).Build(arch.Options{}), func(string) tensor.DType { return tensor.BF16 })
	if err := weights.Write(path, entries); err != nil {
		return err
	}
	defer os.Remove(path)
	f, err := checkpoint.Open(path)
	if err != nil {
		return err
	}
	defer f.Close()
	raw, err := os.Open(path)
	if err != nil {
		return err
	}
	defer raw.Close()
	if err := raw.Sync(); err != nil {
		return err
	}
	s := &stageBytes{file: f, raw: raw, length: int64(f.Size())}
	r.Note("a file of %v in %d tensors, at the lowest priority", f.Size(), len(entries))
	want := ""
	hash := func(ctx context.Context) (time.Duration, error) {
		began := time.Now()
		c, _, err := content.Hash(ctx, path, content.Options{})
		took := time.Since(began)
		if err == nil && want != "" && c.ID != want {
			err = errContent
		}
		if err == nil {
			want = c.ID
		}
		return took, err
	}
	dd := func(ctx context.Context) (time.Duration, error) {
		cmd := exec.CommandContext(ctx, "ionice", "-c", "idle", "nice", "-n", "19", "dd", "if="+path, "of="+os.DevNull, "bs=8M")
		began := time.Now()
		if out, err := cmd.CombinedOutput(); err != nil {
			return 0, fmt.Errorf("dd: %w: %s", err, out)
		}
		return time.Since(began), nil
	}
	if err := dropCache(raw.Fd()); err != nil {
		r.Note("hashed cold ÷ dd: %v", err)
		return nil
	}
	cold, err := harness.Alternate(ctx, o.Rounds, s.cold(hash), s.cold(dd))
	if err != nil {
		return err
	}
	rate := func(d time.Duration) float64 { return float64(s.length) / d.Seconds() / 1e9 }
	r.Figure("hashed cold ÷ dd", harness.MedianRatio(cold[0], cold[1]), harness.Target{Want: 0.9}, "%.2f and %.2f GB/s", rate(harness.Median(cold[0])), rate(harness.Median(cold[1])))
	return nil
}
