// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"

	"golang.org/x/sys/unix"

	"github.com/distorch/distorch/internal/base/diskspace"
	"github.com/distorch/distorch/test/chaos/internal/ramdisk"
	"github.com/distorch/distorch/test/support/cluster"
	"github.com/distorch/distorch/test/support/comfyworker"
)

// fileFault is a fault that threatens the content of files. Either of its steps may be nil.
type fileFault struct {
	name                       string
	whileWaiting, whileRunning func(*fileTrial, context.Context) error
	needsRAMDisk               bool
}

// fileFaults returns the faults, which the seeds use in turn.
func fileFaults() []fileFault {
	return []fileFault{
		{name: "the disk is full", whileWaiting: (*fileTrial).fillDisk, needsRAMDisk: true},
		{name: "the workers are reset", whileWaiting: (*fileTrial).resetWorkers, whileRunning: func(t *fileTrial, ctx context.Context) error {
			return killWorker(ctx, t.farm, t.random)
		}},
		{name: "the workers return with other files", whileWaiting: (*fileTrial).returnWithOtherFiles},
		{name: "the workers' files are overwritten", whileWaiting: func(t *fileTrial, _ context.Context) error {
			for _, w := range t.workers {
				t.putOtherFiles(w)
			}
			return nil
		}},
		{name: "uploads are overwritten while prompts wait", whileWaiting: (*fileTrial).overwriteUploads, whileRunning: func(t *fileTrial, ctx context.Context) error {
			return t.upload(ctx, "b.png")
		}},
		{name: "the blob of an input is damaged", whileWaiting: (*fileTrial).damageInput},
		{name: "the blob of a result is damaged", whileWaiting: (*fileTrial).damageResult},
		{name: "the body of a prompt is damaged", whileWaiting: (*fileTrial).damageBody},
		{name: "a history entry is damaged", whileWaiting: (*fileTrial).damageHistory},
		{name: "the blobs of batches are damaged", whileWaiting: (*fileTrial).damageBatches},
		{name: "copies of results are refused", whileWaiting: failCopies("/api/view", refuseCopy)},
		{name: "copies of results are truncated", whileWaiting: failCopies("/api/view", truncateDownload)},
		{name: "copies of inputs are truncated", whileWaiting: func(t *fileTrial, ctx context.Context) error {
			return errors.Join(t.resetWorkers(ctx), failCopies("/api/upload/image", truncateUpload)(t, ctx))
		}},
		{name: "a backup without results is restored", whileWaiting: (*fileTrial).restoreBackup},
	}
}

// resetWorkers restarts every worker without files, so that it reuses the names of its results.
func (t *fileTrial) resetWorkers(ctx context.Context) (err error) {
	for i, w := range t.workers {
		w.Kill()
		err = errors.Join(err, t.restartWorker(ctx, i))
	}
	return err
}

func (t *fileTrial) returnWithOtherFiles(ctx context.Context) error {
	err := t.resetWorkers(ctx)
	for _, w := range t.workers {
		t.putOtherFiles(w)
	}
	return err
}

// putOtherFiles gives a worker other content under the names of the uploads and of its earlier results.
func (t *fileTrial) putOtherFiles(w *comfyworker.Worker) {
	for _, name := range []string{"a.png", "b.png", "batch.png"} {
		other := slices.Clone(t.uploads[name]) // the size stays, so only the content shows the difference
		other[len(other)-1]++
		w.Put("input", "", name, other)
	}
	for i := range len(t.earlier) + len(t.earlierBatch) {
		w.Put("output", "", fmt.Sprintf("chaos_%05d_.png", i+1), inputImage("a worker's own result"))
	}
}

// overwriteUploads replaces the inputs of the waiting prompts. In half of the seeds the coordinator is then killed.
func (t *fileTrial) overwriteUploads(ctx context.Context) error {
	err := errors.Join(t.upload(ctx, "a.png"), t.upload(ctx, "batch.png"), t.upload(ctx, "a.png"))
	if err == nil && t.random.IntN(2) == 0 {
		err = killCoordinator(ctx, t.farm, t.random)
	}
	return err
}

// copyFault breaks requests to the workers that copy a file.
type copyFault struct {
	path      string
	remaining atomic.Int64
	serve     func(worker http.Handler, w http.ResponseWriter, r *http.Request)
}

// failCopies breaks the next one or two copies on a route. Three could use up the attempts of one prompt.
func failCopies(path string, serve func(http.Handler, http.ResponseWriter, *http.Request)) func(*fileTrial, context.Context) error {
	return func(t *fileTrial, _ context.Context) error {
		fault := &copyFault{path: path, serve: serve}
		fault.remaining.Store(1 + t.random.Int64N(2))
		t.copyFault.Store(fault)
		return nil
	}
}

// interceptCopies applies the farm's copyFault to a worker's routes.
func (f *farm) interceptCopies(worker http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fault := f.copyFault.Load()
		isCopy := r.Method == http.MethodPost || r.Method == http.MethodGet && strings.HasPrefix(r.URL.Query().Get("filename"), "chaos_") && isNewResult(worker, r)
		if fault != nil && r.URL.Path == fault.path && isCopy && fault.remaining.Add(-1) >= 0 {
			fault.serve(worker, w, r)
			return
		}
		worker.ServeHTTP(w, r)
	})
}

// isNewResult reports whether a GET asks for the result of a waiting prompt, and not for an input.
// The earlier results that serve as inputs are larger than 1 MiB, as resultImage makes them.
func isNewResult(worker http.Handler, r *http.Request) bool {
	answer := httptest.NewRecorder()
	worker.ServeHTTP(answer, r)
	return answer.Code == http.StatusOK && answer.Body.Len() < 1<<20
}

func refuseCopy(_ http.Handler, w http.ResponseWriter, _ *http.Request) {
	w.WriteHeader(http.StatusBadGateway)
}

// truncateDownload sends half of a file and breaks the connection.
func truncateDownload(worker http.Handler, w http.ResponseWriter, r *http.Request) {
	answer := httptest.NewRecorder()
	worker.ServeHTTP(answer, r)
	maps.Copy(w.Header(), answer.Header())
	w.Header().Set("Content-Length", strconv.Itoa(answer.Body.Len()))
	_, _ = w.Write(answer.Body.Bytes()[:answer.Body.Len()/2]) // the server closes the connection after a short body
}

// truncateUpload leaves half of a file on the worker and breaks the connection.
func truncateUpload(worker http.Handler, _ http.ResponseWriter, r *http.Request) {
	if file, header, err := r.FormFile("image"); err == nil {
		half, _ := io.ReadAll(io.LimitReader(file, header.Size/2)) // any part of the file will do
		body, contentType := uploadForm(header.Filename, half, map[string]string{"type": r.FormValue("type"), "subfolder": r.FormValue("subfolder"), "overwrite": "true"})
		short := httptest.NewRequestWithContext(r.Context(), http.MethodPost, r.URL.Path, body)
		short.Header.Set("Content-Type", contentType)
		worker.ServeHTTP(httptest.NewRecorder(), short)
	}
	panic(http.ErrAbortHandler)
}

// fillDisk leaves room for at most three small results outside etcd's reserve, which is a quarter of a small disk.
func (t *fileTrial) fillDisk(context.Context) error {
	for _, j := range slices.Concat(t.earlier, t.earlierBatch) {
		j.mayLoseResult = true // old results are evicted
	}
	free, _, err := diskspace.Read(t.disk.Path())
	if err != nil {
		return err
	}
	filler, err := os.Create(filepath.Join(t.disk.Path(), "filler"))
	if err != nil {
		return err
	}
	return errors.Join(unix.Fallocate(int(filler.Fd()), 0, 0, free-ramdisk.Bytes/4-t.random.Int64N(100<<10)), filler.Close())
}

// restoreBackup replaces the data directory with a default backup. The workers keep their files.
func (t *fileTrial) restoreBackup(ctx context.Context) error {
	for _, j := range slices.Concat(t.earlier, t.earlierBatch) {
		j.mayLoseResult = true
		t.allowFailures(j.image())
	}
	file := filepath.Join(t.dir, "backup.distorch")
	run := func(command string) error {
		if out, err := exec.CommandContext(ctx, t.binary, command, file, "--data-dir", t.dataDir).CombinedOutput(); err != nil {
			return fmt.Errorf("distorch %s: %w\n%s", command, err, out)
		}
		return nil
	}
	if err := errors.Join(run("backup"), t.coordinator().Stop(), os.RemoveAll(t.dataDir), run("restore")); err != nil {
		return err
	}
	return t.cluster.Restart(ctx, cluster.Coordinator)
}
