// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package farm

import (
	"bytes"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"mime/multipart"
	"net/http"
	"strings"
	"sync/atomic"

	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/internal/testing/cluster"
	"github.com/distorch/distorch/internal/testing/comfyworker"
)

const (
	sharedInputs = 5
	inputBytes   = 1 << 20
)

// inputTraffic counts the transfers of inputs between the coordinator and one worker.
type inputTraffic struct {
	hasETags bool // as ComfyUI does; a proxy may remove them

	uploads, uploadedBytes, downloads, notModified atomic.Int64
}

// statusWriter reports the status of a response before it is sent.
type statusWriter struct {
	http.ResponseWriter
	onStatus func(int)
}

func (w statusWriter) WriteHeader(status int) {
	w.onStatus(status)
	w.ResponseWriter.WriteHeader(status)
}

func (t *inputTraffic) intercept(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if strings.HasSuffix(r.URL.Path, "/api/upload/image") {
			t.uploads.Add(1)
			if f, header, err := r.FormFile("image"); err == nil {
				defer f.Close()
				t.uploadedBytes.Add(header.Size)
			}
		}
		if strings.HasSuffix(r.URL.Path, "/api/view") && r.FormValue("type") == "input" {
			if t.hasETags {
				w.Header().Set("Etag", `"1"`) // no file is overwritten, or the count of uploads shows it
			}
			w = statusWriter{w, t.countView}
		}
		next.ServeHTTP(w, r)
	})
}

func (t *inputTraffic) countView(status int) {
	switch status {
	case http.StatusOK:
		t.downloads.Add(1)
	case http.StatusNotModified:
		t.notModified.Add(1)
	}
}

// MeasureInputs counts uploads to the workers, and the requests that verify the workers' copies.
func MeasureInputs(ctx context.Context, o *harness.Options, r *harness.Report) error {
	prompts := 200
	if o.Small {
		prompts = 40
	}
	for _, hasETags := range []bool{true, false} {
		traffic := &inputTraffic{hasETags: hasETags}
		needed, err := runSharedInputs(ctx, o, traffic, prompts)
		if err != nil {
			return err
		}
		uploads, downloads := traffic.uploads.Load(), traffic.downloads.Load()
		if !hasETags {
			r.Row("the same behind a proxy that removes ETags", fmt.Sprintf("%.3f", float64(downloads)/float64(prompts)), "", "%d uploads for %d pairs", uploads, needed)
			continue
		}
		r.Figure("uploads per input and worker", float64(uploads)/float64(needed), harness.Target{Want: 1, IsMax: true},
			"%d uploads of %.0f MiB in all for %d pairs; %d prompts, 2 workers, one restart", uploads, float64(traffic.uploadedBytes.Load())/(1<<20), needed, prompts)
		r.Row("downloads per prompt that verify an input", fmt.Sprintf("%.3f", float64(downloads)/float64(prompts)), "",
			"%d responses with a body, read or not; %d with 304", downloads, traffic.notModified.Load())
	}
	return nil
}

// runSharedInputs runs prompts with shared inputs on two workers, restarts the coordinator halfway, and checks
// every result. One worker has other content under an input's name. It returns the number of distinct pairs of
// a worker and an input that it has read.
func runSharedInputs(ctx context.Context, o *harness.Options, traffic *inputTraffic, prompts int) (pairs int, err error) {
	var workers []*comfyworker.Worker
	for i := range 2 {
		w, err := comfyworker.Start(comfyworker.Config{Files: comfyFiles(), Intercept: traffic.intercept, Render: func(_ map[string]comfyworker.Node, loaded map[string][]byte) []byte {
			return fmt.Appendf(nil, "%x on worker %d", sha256.Sum256(loaded["1"]), i)
		}})
		if err != nil {
			return 0, err
		}
		defer w.Kill()
		workers = append(workers, w)
	}
	workers[0].Put("input", "", "0.png", bytes.Repeat([]byte("x"), inputBytes))
	b, err := startQueueBench(ctx, cluster.Config{Binary: o.Binary, Dir: o.Dir}, workers...)
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, b.cluster.Stop()) }()
	var digests [sharedInputs]string
	for i := range digests {
		if digests[i], err = b.api.uploadRandom(ctx, fmt.Sprint(i, ".png")); err != nil {
			return 0, err
		}
	}
	ids := make([]string, prompts)
	for n := range ids {
		if n == prompts/2 {
			if err := b.restartWhenIdle(ctx); err != nil {
				return 0, err
			}
		}
		graph := fmt.Sprintf(`{"1": {"class_type": "LoadImage", "inputs": {"image": "%d.png"}},
			"9": {"class_type": "SaveImage", "inputs": {"images": ["1", 0], "filename_prefix": "prompt%d"}}}`, n%sharedInputs, n)
		if ids[n], err = b.api.submit(ctx, graph); err != nil {
			return 0, err
		}
	}
	distinct := map[string]bool{}
	for n, id := range ids {
		name, err := b.awaitResult(ctx, id)
		if err != nil {
			return 0, err
		}
		var result strings.Builder
		if err := b.api.download(ctx, name, &result); err != nil {
			return 0, err
		}
		if !strings.HasPrefix(result.String(), digests[n%sharedInputs]) {
			return 0, fmt.Errorf("prompt %d was computed from another input: %s", n, result.String())
		}
		distinct[result.String()] = true
	}
	return len(distinct), nil
}

// restartWhenIdle kills the coordinator once its queue is empty, and waits until it accepts prompts again.
func (b *queueBench) restartWhenIdle(ctx context.Context) error {
	if err := b.awaitLength(ctx, 0); err != nil {
		return err
	}
	if _, err := b.restart(ctx); err != nil {
		return err
	}
	return b.awaitClasses(ctx)
}

// uploadRandom uploads an input with random content, and returns its SHA-256 in hexadecimal.
func (c *comfyClient) uploadRandom(ctx context.Context, name string) (string, error) {
	content := make([]byte, inputBytes)
	_, _ = rand.Read(content) //nolint:errcheck // it does not fail
	var body bytes.Buffer
	form := multipart.NewWriter(&body)
	part, err := form.CreateFormFile("image", name)
	if err != nil {
		return "", err
	}
	if _, err := part.Write(content); err != nil {
		return "", err
	}
	if err := form.Close(); err != nil {
		return "", err
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, c.url+"/api/upload/image", &body)
	if err != nil {
		return "", err
	}
	req.Header.Set("Content-Type", form.FormDataContentType())
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return "", fmt.Errorf("upload %s: %s", name, resp.Status)
	}
	return fmt.Sprintf("%x", sha256.Sum256(content)), nil
}
