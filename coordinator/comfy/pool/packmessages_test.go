// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"encoding/json"
	"fmt"
	"net/http"
	"sync/atomic"
	"testing"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/test/support/comfyworker"
)

const offeredFile = `{"filename": "offer_00001_.png", "subfolder": "", "type": "temp"}`

// offeringWorker has a node that sends the message "offer" about one file. With the value "save" it writes that file
// first, and has it as its output. With "edit" it also changes the file after the message.
func offeringWorker(t *testing.T, content string) *comfyworker.Worker {
	var modified atomic.Int64 // in nanoseconds
	viewed := make(chan struct{}, 100)
	write := func(w *comfyworker.Worker, text string, at int64) {
		w.Put(kindTemp, "", "offer_00001_.png", []byte(text))
		modified.Store(at)
	}
	const future = 7 << 60
	cfg := withSaver(func(w *comfyworker.Worker, n comfyworker.Node) json.RawMessage {
		value, _ := asText(n.Inputs["value"])
		if value != "save" && value != "edit" {
			w.Broadcast("offer", json.RawMessage(`{"image": `+offeredFile+`}`))
			return nil
		}
		write(w, content, future)
		w.Broadcast("offer", json.RawMessage(`{"image": `+offeredFile+`}`))
		if value == "edit" {
			<-viewed
			write(w, "edited", future+1)
		}
		return json.RawMessage(`{"images": [` + offeredFile + `]}`)
	})
	cfg.Intercept = func(next http.Handler) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path == "/api/view" {
				w.Header().Set("Etag", fmt.Sprintf(`"%x-1"`, modified.Load()))
			}
			if next.ServeHTTP(w, r); r.URL.Path == "/api/view" && r.Header.Get("Range") == "" {
				viewed <- struct{}{}
			}
		})
	}
	return scripted(t, cfg)
}

// runOffer runs the node of offeringWorker. The file is that of its message, or zero without one.
func runOffer(t *testing.T, p *Pool, worker, value, owner string) (file, *heard) {
	t.Helper()
	pr, h := saverPrompt(t, value), &heard{}
	pr.Owner = owner
	l, err := p.ReserveOn(pr, worker)
	if err != nil {
		t.Fatal(err)
	}
	defer l.Release()
	if err := runOf(t, l, h); err != nil {
		t.Fatal(err)
	}
	if h.last("offer") == nil {
		return file{}, h
	}
	raw, _ := h.last("offer").Get("image")
	image, _ := asObject(raw)
	return file{Type: kindTemp, Name: image.Text("filename")}, h
}

func TestFileOfAMessageAndAnOutputHasOneName(t *testing.T) {
	p := started(t, Config{}, offeringWorker(t, "a"), offeringWorker(t, "b"))
	saved, h := runOffer(t, p, "a", "save", "")
	if h.image() != saved {
		t.Errorf("the message names %v, and the output %v", saved, h.image())
	}
	offered, h := runOffer(t, p, "b", "edit", "")
	for f, want := range map[file]string{offered: "b", h.image(): "edited"} {
		if _, got := viewed(t, p, comfy.View{File: f}); got != want {
			t.Errorf("%v has %q, want %q", f, got, want)
		}
	}
}

func TestMessageAboutAnEarlierFile(t *testing.T) {
	old := offeringWorker(t, "")
	old.Put(kindTemp, "", "offer_00001_.png", []byte("old"))
	p := started(t, Config{}, offeringWorker(t, "a"), offeringWorker(t, "b"), old, offeringWorker(t, "d"))
	runOffer(t, p, "a", "save", "")
	saved, _ := runOffer(t, p, "b", "save", "")
	if got, _ := runOffer(t, p, "b", "again", ""); got != saved {
		t.Errorf("the stored file is offered as %v, want %v", got, saved)
	}
	if got, _ := runOffer(t, p, "c", "private", "token"); got != (file{}) {
		t.Errorf("a token is offered an old file as %v", got)
	}
	offered, _ := runOffer(t, p, "c", "shared", "")
	if _, got := viewed(t, p, comfy.View{File: offered}); got != "old" {
		t.Errorf("the old file %v has %q", offered, got)
	}
	if got, _ := runOffer(t, p, "d", "absent", ""); got != (file{}) {
		t.Errorf("a missing file is offered as %v", got)
	}
}
