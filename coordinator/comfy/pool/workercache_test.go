// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"errors"
	"io"
	"net/http"
	"net/url"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/test/support/comfyworker"
)

// roster is a list of registrations that a test changes.
type roster chan []Registration

func (r roster) follow(ctx context.Context, fn func([]Registration)) error {
	for {
		select {
		case all := <-r:
			fn(all)
		case <-ctx.Done():
			return nil
		}
	}
}

func got(t *testing.T, p *Pool, path string) string {
	t.Helper()
	resp, err := p.Get(t.Context(), path, url.Values{})
	if err != nil {
		return err.Error()
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err != nil || resp.StatusCode != http.StatusOK {
		t.Fatal(resp.Status, err)
	}
	return resp.Header.Get("Content-Type") + " " + strings.TrimSpace(string(body))
}

// TestScaledWorkersAreRemembered: what they have stays on offer when all of them are
// gone, also for the next process, and a prompt for them waits.
func TestScaledWorkersAreRemembered(t *testing.T) {
	w := scripted(t, comfyworker.Config{Pages: map[string]string{
		"/": `<script src="./assets/index-1.js"></script>`, "/assets/index-1.js": `const d=["assets/view-2.js","./style-3.css"]`,
		"/assets/view-2.js": "view", "/assets/style-3.css": "style", "/assets/other.js": "nobody names it",
	}})
	here, dir := make(roster), t.TempDir()
	cfg := Config{Workers: here.follow, Dir: t.TempDir(), Memory: dir}
	p := started(t, cfg)
	pr := prompted(t, "p", basic)
	if err := p.Check(pr); err == nil || p.Knows() {
		t.Errorf("before the first worker: %v, knows %t", err, p.Knows())
	}
	here <- []Registration{{Name: "pod-0", URL: w.URL(), Scaled: true}}
	eventually(t, p, "the worker answers", func() bool { return len(p.liveWorkers()) == 1 })
	offered, _ := p.ObjectInfo()
	models, version := got(t, p, "/api/models/diffusion_models"), p.Stats().System.ComfyUIVersion
	eventually(t, p, "its page was looked at", func() bool { return p.cache.loadPage("/assets/style-3.css", nil) != nil })
	here <- nil
	eventually(t, p, "the worker is gone", func() bool { return len(p.liveWorkers()) == 0 })

	next := started(t, Config{Workers: make(roster).follow, Dir: t.TempDir(), Memory: dir})
	for name, p := range map[string]*Pool{"the same process": p, "the next process": next} {
		after, _ := p.ObjectInfo()
		if d := cmp.Diff(offered, after); d != "" {
			t.Errorf("%s: object_info: %s", name, d)
		}
		if is := got(t, p, "/api/models/diffusion_models"); is != models || !strings.Contains(is, "flux.safetensors") {
			t.Errorf("%s: models %s, want %s", name, is, models)
		}
		if is := got(t, p, "/") + got(t, p, "/assets/view-2.js"); !strings.Contains(is, "index-1.js") || !strings.HasSuffix(is, " view") {
			t.Errorf("%s: the web page is %s", name, is)
		}
		if is := got(t, p, "/assets/other.js"); !strings.Contains(is, "no ComfyUI worker") {
			t.Errorf("%s: what was never asked for: %s", name, is)
		}
		if is := p.Stats().System.ComfyUIVersion; is != version || is == "" {
			t.Errorf("%s: version %q, want %q", name, is, version)
		}
		if err := p.Check(pr); err != nil {
			t.Errorf("%s: a prompt for them: %v", name, err)
		}
		if err := p.Check(prompted(t, "p", strings.ReplaceAll(basic, "VAEDecode", "VAEDream"))); err == nil {
			t.Errorf("%s: a prompt that they could not run is taken", name)
		}
		if _, err := p.Reserve(pr); !errors.Is(err, comfy.ErrBusy) {
			t.Errorf("%s: Reserve: %v, want that it waits", name, err)
		}
	}
}

// TestClosingWorker: it ends its prompt and gets no other.
func TestClosingWorker(t *testing.T) {
	step, goOn := make(chan struct{}, 9), make(chan struct{})
	w := scripted(t, comfyworker.Config{Node: func(_ context.Context, n comfyworker.Node, _ int) error {
		if n.Class == "SaveImage" {
			step <- struct{}{}
			<-goOn
		}
		return nil
	}})
	here := make(roster)
	p := started(t, Config{Workers: here.follow, Memory: t.TempDir()})
	pod := Registration{Name: "pod-0", URL: w.URL(), Scaled: true}
	here <- []Registration{pod}
	eventually(t, p, "the worker answers", func() bool { return len(p.liveWorkers()) == 1 })
	pr := prompted(t, "p", basic)
	l, err := p.Reserve(pr)
	if err != nil {
		t.Fatal(err)
	}
	done := make(chan error, 1)
	go func() { done <- runOf(t, l, &heard{}) }()
	<-step
	pod.Closing = true
	here <- []Registration{pod}
	here <- []Registration{pod} // the first is taken in
	close(goOn)
	if err := <-done; err != nil {
		t.Errorf("its prompt: %v", err)
	}
	l.Release()
	if _, err := p.Reserve(pr); !errors.Is(err, comfy.ErrBusy) {
		t.Errorf("another one: %v, want that it waits", err)
	}
	pod.Closing = false
	here <- []Registration{pod}
	eventually(t, p, "it is open again", func() bool {
		l, err := p.Reserve(pr)
		if err == nil {
			l.Release()
		}
		return err == nil
	})
}
