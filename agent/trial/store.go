// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package trial

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/agent/calibration"
	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/internal/base/wholefile"
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/tensor"
)

// Record holds the results of one device, and everything on which they depend.
type Record struct {
	Identity  calibration.Identity // includes the GPU, PyTorch's version and distorch's build
	Device    engine.DeviceID
	Model     string
	Driver    string
	Libraries string
	Measured  time.Time
	Results   []Result
}

// Settings are the user's choices for the kernels of a node.
type Settings struct {
	Force   []kernels.Kernel // pass even if they are slower than the reference
	Exclude []kernels.Kernel // are neither tried nor used
}

// Cache runs the trials whose results are not on disk yet.
type Cache struct {
	Dir      calibration.Dir // empty: nothing is stored
	Build    string          // the version of distorch
	Settings Settings
	Log      *slog.Logger

	run func(context.Context, *torch.Engine, engine.DeviceID, Options) ([]Result, error) // nil: Run
}

// Results returns a result for every candidate in every dtype of the session's device, with the
// settings applied. With repeat, it ignores stored results.
//
// A trial that cannot run, or that the end of ctx prevents, gets a transient result. The session
// only identifies the device and its software: no kernel runs in its worker.
func (c Cache) Results(ctx context.Context, s torch.KernelSession, repeat bool) Record {
	d := s.Device()
	record := Record{Identity: calibration.Of(d, "torch", c.Build), Device: d.ID, Model: d.Model, Driver: driverVersion(ctx, d)}
	var err error
	if record.Libraries, err = s.Libraries(ctx); err == nil {
		err = c.complete(ctx, s, &record, repeat)
	}
	found := record.Results
	record.Results = nil
	for _, k := range kernels.Candidates() {
		for _, t := range d.DTypes {
			r, ok := find(found, k, t)
			switch {
			case slices.Contains(c.Settings.Exclude, k):
				r = newResult(k, t, "agent.torch.exclude_kernels excludes it; remove it there to use it")
			case !ok:
				r = untried(k, t, err)
			case r.Slower && slices.Contains(c.Settings.Force, k):
				r.Slower, r.Reason = false, ""
			}
			record.Results = append(record.Results, r)
		}
	}
	return record
}

// complete fills in a record's results from its file, runs the missing trials, and saves the file.
func (c Cache) complete(ctx context.Context, s torch.KernelSession, record *Record, repeat bool) error {
	path := recordPath(c.Dir, record)
	if c.Dir != "" && !repeat {
		stored, err := readRecord(path)
		if err != nil && !errors.Is(err, os.ErrNotExist) {
			c.Log.Warn("cannot read the stored kernel trials; repeating them", "error", err)
		}
		if stored.Identity == record.Identity && stored.Driver == record.Driver && stored.Libraries == record.Libraries {
			*record = stored
		}
	}
	missing := slices.DeleteFunc(kernels.Candidates(), func(k kernels.Kernel) bool {
		return slices.Contains(c.Settings.Exclude, k) || !slices.ContainsFunc(s.Device().DTypes, func(t tensor.DType) bool {
			_, ok := find(record.Results, k, t)
			return !ok
		})
	})
	if len(missing) == 0 {
		return nil
	}
	c.Log.Info("trying fused kernels", "device", string(record.Device), "libraries", record.Libraries)
	if c.run == nil {
		c.run = Run
	}
	results, err := c.run(ctx, s.Engine(), record.Device, Options{Kernels: missing})
	for _, r := range results { // A stored result stays, so that a close race is decided only once.
		c.Log.Debug("kernel tried", "device", string(record.Device), "kernel", r.String(), "dtype", r.DType, "result", r.Summary())
		if !slices.ContainsFunc(record.Results, func(o Result) bool { return o.Kernel == r.Kernel && o.DType == r.DType }) {
			record.Results = append(record.Results, r)
		}
	}
	record.Measured = time.Now().UTC().Truncate(time.Second)
	if c.Dir != "" && len(results) > 0 {
		if err := writeRecord(path, *record); err != nil {
			c.Log.Warn("cannot save the kernel trials", "error", err)
		}
	}
	return err
}

func find(results []Result, k kernels.Kernel, d tensor.DType) (Result, bool) {
	i := slices.IndexFunc(results, func(r Result) bool { return r.Kernel == k && r.DType == dtypeName(d) })
	if i < 0 {
		return Result{}, false
	}
	return results[i], true
}

// driverVersion returns the versions of the machine's GPU drivers, or "" for the CPU.
func driverVersion(ctx context.Context, d engine.Device) string {
	if d.Unified {
		return ""
	}
	found := device.Discover(ctx, device.Options{})
	versions := []string{found.NVIDIA.Version}
	for _, gpu := range found.GPUs {
		versions = append(versions, gpu.Driver)
	}
	slices.Sort(versions)
	return strings.TrimSpace(strings.Join(slices.Compact(versions), " "))
}

// Stored returns the latest stored results of every device, without starting Python. They may be
// from other versions of the libraries. Damaged files are skipped.
func Stored(dir calibration.Dir) []Record {
	entries, _ := os.ReadDir(recordFolder(dir)) // No folder means no results.
	var records []Record
	for _, entry := range entries {
		if r, err := readRecord(filepath.Join(recordFolder(dir), entry.Name())); err == nil {
			records = append(records, r)
		}
	}
	slices.SortFunc(records, func(a, b Record) int { return strings.Compare(string(a.Device), string(b.Device)) })
	return records
}

func recordFolder(dir calibration.Dir) string { return filepath.Join(string(dir), "kernels") }

// recordPath returns the file of a device. New software replaces its content.
func recordPath(dir calibration.Dir, r *Record) string {
	sum := sha256.Sum256([]byte(string(r.Device) + " " + r.Identity.UUID))
	return filepath.Join(recordFolder(dir), fmt.Sprintf("%x.json", sum[:8]))
}

func readRecord(path string) (Record, error) {
	raw, err := os.ReadFile(path)
	if err != nil {
		return Record{}, err
	}
	var r Record
	if err := json.Unmarshal(raw, &r); err != nil {
		return Record{}, fmt.Errorf("%s is damaged: %w", path, err)
	}
	return r, nil
}

// writeRecord replaces a file atomically. It omits transient results.
func writeRecord(path string, r Record) error {
	r.Results = slices.DeleteFunc(slices.Clone(r.Results), func(r Result) bool { return r.Transient })
	raw, err := json.MarshalIndent(r, "", "  ")
	if err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return err
	}
	return wholefile.Bytes(path, wholefile.Private, append(raw, '\n'))
}
