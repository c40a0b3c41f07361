// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"fmt"
	"net/http"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/test/support/comfyworker"
)

func loading(t *testing.T, id, value string) *comfy.Prompt {
	return prompted(t, id, fmt.Sprintf(`{"1": {"class_type": "LoadImage", "inputs": {"image": %q}},
		"9": {"class_type": "SaveImage", "inputs": {"images": ["1", 0], "filename_prefix": %q}}}`, value, id))
}

func TestPromptGoesToTheWorkerWithTheFile(t *testing.T) {
	simulate(t, func(t *testing.T) {
		a, b := scripted(t, comfyworker.Config{}), scripted(t, comfyworker.Config{})
		b.Put("input", "pasted", "own.png", []byte("own"))
		p := started(t, Config{}, a, b)
		pr := loading(t, "p", "pasted/own.png [input]")
		if _, err := p.Reserve(pr); err == nil { // as after a restart, when no submission has asked
			t.Fatal("a worker was chosen before any had answered")
		}
		synctest.Wait()
		for range 3 {
			if _, worker, err := ran(t, p, pr); err != nil || worker != "b" {
				t.Fatalf("ran on %s: %v", worker, err)
			}
		}
		if !p.LocateFile(t.Context(), parseAnnotated("pasted/own.png")) || p.LocateFile(t.Context(), parseAnnotated("pasted/none.png")) {
			t.Error("LocateFile is wrong")
		}
		a.Put("input", "pasted", "own.png", []byte("own"))
		time.Sleep(defaultRefresh + time.Second)
		if _, worker, err := ran(t, p, pr); err != nil || worker != "a" {
			t.Errorf("the idle worker has received the file, but the prompt ran on %s: %v", worker, err)
		}
	})
}

// stalledViews never answers GET /view.
type stalledViews struct{ http.RoundTripper }

func (s stalledViews) RoundTrip(r *http.Request) (*http.Response, error) {
	if r.URL.Path == "/api/view" {
		<-r.Context().Done()
		return nil, r.Context().Err()
	}
	return s.RoundTripper.RoundTrip(r)
}

func TestUnresponsiveWorkerDelaysASubmissionOnce(t *testing.T) {
	simulate(t, func(t *testing.T) {
		transport := newTransport()
		t.Cleanup(transport.CloseIdleConnections)
		p := started(t, Config{Transport: stalledViews{transport}}, scripted(t, comfyworker.Config{}))
		began := time.Now()
		for range 3 {
			if !p.LocateFile(t.Context(), parseAnnotated("sub/x.png")) {
				t.Error("the file counts as missing without an answer")
			}
		}
		if waited := time.Since(began); waited != locateTimeout {
			t.Errorf("waited %v, want %v", waited, locateTimeout)
		}
		if err := p.Check(loading(t, "p", "sub/x.png")); err != nil {
			t.Error(err)
		}
	})
}

func TestSlowWorkersMissingFileIsRefused(t *testing.T) {
	simulate(t, func(t *testing.T) {
		slow := scripted(t, comfyworker.Config{Intercept: func(next http.Handler) http.Handler {
			return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if r.URL.Path == "/api/view" {
					time.Sleep(5 * locateTimeout)
				}
				next.ServeHTTP(w, r)
			})
		}})
		slow.Put("input", "sub", "own.png", []byte("own"))
		s := startSplitServer(t, started(t, Config{Poll: time.Second}, slow), t.TempDir(), &recordMap{all: map[string][]byte{}})
		s.operate(true, "POST", "/v1/queue/pause", "")
		for name, want := range map[string]int{"missing.png": http.StatusBadRequest, "sub/own.png": http.StatusOK} {
			if status, body := s.submit(loading(t, "p", name)); status != want || want != http.StatusOK && !strings.Contains(body, name) {
				t.Errorf("%s: %d %s", name, status, body)
			}
		}
		time.Sleep(5 * locateTimeout) // the worker's last answer
	})
}

func TestMaskOnAWorkersOwnImage(t *testing.T) {
	a, b := scripted(t, comfyworker.Config{}), scripted(t, comfyworker.Config{})
	p := started(t, Config{}, a, b)
	var uploads sync.WaitGroup
	for i := range 4 { // concurrent masks of one name must not get each other's image
		original := file{Type: kindInput, Subfolder: "pasted", Name: fmt.Sprint(i, ".png")}
		b.Put(original.Type, original.Subfolder, original.Name, []byte(original.Name))
		uploads.Go(func() {
			mask, err := p.Upload(t.Context(), &comfy.Upload{FileRef: file{Type: kindInput, Name: "mask.png"}, Original: &original, Content: strings.NewReader("alpha")})
			if err != nil {
				t.Error(err)
			} else if _, body := viewed(t, p, comfy.View{File: mask}); body != original.Name+"+mask" {
				t.Errorf("the mask on %s is %q", original.Name, body)
			}
		})
	}
	uploads.Wait()
}
