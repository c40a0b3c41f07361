// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pytorch

import (
	"crypto/sha256"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/cmd/internal/setup/screen"
)

func ignoreProgress(screen.Progress) {}

func expectError(t *testing.T, err error, want string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("got %v, want an error with %q", err, want)
	}
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func useNewHome(t *testing.T) {
	home := t.TempDir() + "/Zoë B"
	t.Setenv("HOME", home)
	t.Setenv("USERPROFILE", home)
}

const wheelContent = "0123456789"

// newServedPlan returns a plan whose uv comes from handler, and whose disk has the given free bytes.
func newServedPlan(t *testing.T, free int64, handler http.HandlerFunc) Plan {
	useNewHome(t)
	server := httptest.NewServer(handler)
	t.Cleanup(server.Close)
	return Plan{dir: Inspect().Dir, readSpace: func(string) (int64, int64, error) { return free, 1e12, nil },
		uv: wheel{url: server.URL + "/uv.whl", sha256: fmt.Sprintf("%x", sha256.Sum256([]byte(wheelContent)))}}
}

func TestDownloadResumes(t *testing.T) {
	p := newServedPlan(t, 1e11, func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("Range") == "bytes=4-" {
			http.ServeContent(w, r, "", time.Time{}, strings.NewReader(wheelContent))
			return
		}
		w.Header().Set("Content-Length", strconv.Itoa(len(wheelContent)))
		io.WriteString(w, wheelContent[:4])
	})
	expectError(t, p.Install(t.Context(), ignoreProgress), "try again to resume")
	if got := Inspect(); !got.IsOurs || got.IsComplete {
		t.Errorf("after the interruption: %+v", got)
	}
	var reports []screen.Progress
	must(t, p.prepareFolder())
	must(t, p.downloadWheels(t.Context(), "uv", []wheel{p.uv}, func(r screen.Progress) { reports = append(reports, r) }))
	if reports[0].Text != "Downloading uv: 4 B of 10 B" || reports[len(reports)-1].Done != 10 {
		t.Errorf("progress: %+v", reports)
	}
}

func TestChangedDownloadIsDiscarded(t *testing.T) {
	p := newServedPlan(t, 1e11, func(w http.ResponseWriter, _ *http.Request) { io.WriteString(w, "changed") })
	expectError(t, p.Install(t.Context(), ignoreProgress), "uv.whl has a wrong checksum")
	if done, _ := p.measureDownloads([]wheel{p.uv}); done != 0 {
		t.Errorf("%d bytes were kept", done)
	}
}

func TestFullDisk(t *testing.T) {
	p := newServedPlan(t, 2e9, func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Length", "2000000000")
		io.WriteString(w, wheelContent)
		w.(http.Flusher).Flush()
		<-r.Context().Done()
	})
	p.uv.size = 1e9
	expectError(t, p.Install(t.Context(), ignoreProgress), "Free at least 1.5 GB")
	p.uv.size = 0 // only the server knows it
	expectError(t, p.Install(t.Context(), ignoreProgress), "Free at least 4.5 GB")
	expectError(t, p.explainFullDisk(fmt.Errorf("write: %w", syscall.ENOSPC)), "the disk of "+p.dir+" is too full")
}

func TestUsersEnvironmentIsKept(t *testing.T) {
	p := newServedPlan(t, 1e11, http.NotFound)
	must(t, os.MkdirAll(p.path("lib"), 0o755))
	_, err := NewPlan(device.Inventory{}, Versions{})
	expectError(t, err, "distorch did not create it")
	expectError(t, p.Install(t.Context(), ignoreProgress), "distorch did not create it")
	if Inspect().IsOurs || !exists(p.dir, "lib") {
		t.Error("the folder was changed")
	}
}
