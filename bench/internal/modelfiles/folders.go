// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/distorch/distorch/agent/catalog"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/internal/base/cputime"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

const (
	folderFiles = 2000
	folderLimit = 50 * time.Millisecond // of CPU, for looking again
)

// MeasureRescan scans an unchanged folder again, as an agent does every 10 s. The LoRAs are in subfolders, and
// every tenth is behind a link.
func MeasureRescan(_ context.Context, o *harness.Options, r *harness.Report) error {
	root, disk := filepath.Join(o.Dir, "models"), filepath.Join(o.Dir, "disk")
	defer os.RemoveAll(root)
	defer os.RemoveAll(disk)
	const layer = "diffusion_model.single_blocks.0.linear2.lora_"
	for i := range folderFiles {
		dir := filepath.Join(root, fmt.Sprintf("%02d", i%40))
		if i%10 == 0 {
			dir = disk
		}
		if err := os.MkdirAll(dir, 0o755); err != nil {
			return err
		}
		err := safetensors.WriteFile(filepath.Join(dir, fmt.Sprintf("style-%04d.safetensors", i)), []safetensors.Data{
			safetensors.FromFloat32s(layer+"down.weight", tensor.Shape{1, 4}, []float32{1, 2, 3, float32(i)}),
			safetensors.FromFloat32s(layer+"up.weight", tensor.Shape{4, 1}, make([]float32, 4)),
		}, nil)
		if err != nil {
			return err
		}
	}
	if err := os.Symlink(disk, filepath.Join(root, "linked")); err != nil {
		return err
	}
	before := cputime.Used()
	c, err := catalog.Open(catalog.Folders{Dirs: []string{root}})
	if err != nil {
		return err
	}
	first := cputime.Used() - before
	times := make([]time.Duration, o.Rounds)
	for i := range times {
		before := cputime.Used()
		l, err := c.Look()
		if err != nil {
			return err
		}
		if times[i] = cputime.Used() - before; len(l.Entries) != folderFiles {
			return fmt.Errorf("%d of %d files were found", len(l.Entries), folderFiles)
		}
	}
	r.Figure(fmt.Sprintf("%d unchanged files, CPU ÷ %v", folderFiles, folderLimit), harness.Median(times).Seconds()/folderLimit.Seconds(),
		harness.Target{Want: 1, IsMax: true}, "%v; the first look took %v", harness.Median(times).Round(10*time.Microsecond), first.Round(time.Millisecond))
	return nil
}
