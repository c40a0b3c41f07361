// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package farm

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/internal/testing/cluster"
	"github.com/distorch/distorch/internal/testing/comfyworker"
)

// largeResult returns the same incompressible content at each call.
func largeResult(size int64) io.Reader { return io.LimitReader(rand.NewChaCha8([32]byte{}), size) }

// MeasureLargeResult passes one large result through a folder and through a bucket.
func MeasureLargeResult(ctx context.Context, o *harness.Options, r *harness.Report) error {
	size := int64(2 << 30)
	if o.Small {
		size = 50 << 20
	}
	_, bucketEnv, err := newBucketFolder()
	if err != nil {
		return err
	}
	want := sha256.New()
	if _, err := io.Copy(want, largeResult(size)); err != nil {
		return err
	}
	for _, store := range []struct {
		name string
		env  []string
	}{{"folder", nil}, {"bucket", bucketEnv}} {
		before, peak, err := passLargeResult(ctx, o, store.env, size, string(want.Sum(nil)))
		if err != nil {
			return fmt.Errorf("%s: %w", store.name, err)
		}
		r.Figure(fmt.Sprintf("extra MB for a result of %.2f GB, %s", float64(size)/1e9, store.name), (peak-before)/1e6, harness.Target{Want: 100, IsMax: true},
			"peak of %.0f MB, %.0f MB before", peak/1e6, before/1e6)
	}
	return nil
}

// passLargeResult has `comfy submit` run and download one prompt, downloads the result through /view too, and
// checks both copies. It returns the coordinator's resident bytes before, and their peak.
func passLargeResult(ctx context.Context, o *harness.Options, env []string, size int64, digest string) (before, peak float64, err error) {
	worker, err := comfyworker.Start(comfyworker.Config{Files: comfyFiles(), Intercept: func(next http.Handler) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if !strings.HasSuffix(r.URL.Path, "/api/view") {
				next.ServeHTTP(w, r)
				return
			}
			w.Header().Set("Content-Length", strconv.FormatInt(size, 10))
			_, _ = io.Copy(w, largeResult(size)) //nolint:errcheck // the coordinator notices an early end
		})
	}})
	if err != nil {
		return 0, 0, err
	}
	defer worker.Kill()
	b, err := startQueueBench(ctx, cluster.Config{Binary: o.Binary, Dir: o.Dir, Env: env}, worker)
	if err != nil {
		return 0, 0, err
	}
	defer func() { err = errors.Join(err, b.cluster.Stop()) }()
	if before, err = b.residentBytes(); err != nil {
		return 0, 0, err
	}
	if err := b.runLargeBatch(ctx, o, digest); err != nil {
		return 0, 0, err
	}
	viewed := sha256.New()
	if err := b.api.download(ctx, firstResult, viewed); err != nil {
		return 0, 0, err
	}
	if string(viewed.Sum(nil)) != digest {
		return 0, 0, errors.New("/view returned other content than the worker's")
	}
	peakBytes, err := b.cluster.Process(cluster.Coordinator).PeakMemory()
	return before, float64(peakBytes), err
}

// runLargeBatch runs a batch of one prompt, and checks the SHA-256 of the downloaded result.
func (b *queueBench) runLargeBatch(ctx context.Context, o *harness.Options, digest string) error {
	dir, err := os.MkdirTemp(o.Dir, "batch-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	workflow := filepath.Join(dir, "workflow.json")
	if err := os.WriteFile(workflow, []byte(seededGraph(1)), 0o644); err != nil {
		return err
	}
	if _, err := b.cluster.Command(ctx, "comfy", "submit", workflow, "--out", filepath.Join(dir, "out")); err != nil {
		return err
	}
	saved, err := os.Open(filepath.Join(dir, "out", "0001.png"))
	if err != nil {
		return err
	}
	defer saved.Close()
	hash := sha256.New()
	if _, err := io.Copy(hash, saved); err != nil {
		return err
	}
	if string(hash.Sum(nil)) != digest {
		return errors.New("`comfy submit` saved other content than the worker's")
	}
	return nil
}
