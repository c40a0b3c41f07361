// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/comfy/pool"
	"github.com/distorch/distorch/coordinator/farm/queueview"
	"github.com/distorch/distorch/test/support/comfyworker"
)

// localFarm passes requests to a server in this process. Without one, no dispatcher is reachable.
type localFarm struct{ server *comfy.Server }

func (f localFarm) ServeFarm(w http.ResponseWriter, r *http.Request, client string, isOperator bool) error {
	if f.server == nil {
		return errors.New("no coordinator runs the queue")
	}
	f.server.FarmHandler().ServeHTTP(w, r.WithContext(comfy.WithCaller(r.Context(), client, isOperator)))
	return nil
}

const firstID, secondID = "00000000-0000-4000-8000-000000000001", "00000000-0000-4000-8000-000000000002"

const samplerPrompt = `{"prompt_id":%q,"prompt":{
"1":{"class_type":"CheckpointLoaderSimple","inputs":{"ckpt_name":"sd.safetensors"}},
"2":{"class_type":"CLIPTextEncode","inputs":{"text":"a","clip":["1",1]}},
"3":{"class_type":"EmptySD3LatentImage","inputs":{"width":64,"height":64,"batch_size":1}},
"4":{"class_type":"KSampler","inputs":{"seed":1,"steps":3,"cfg":4,"sampler_name":"euler","scheduler":"simple","denoise":1,
  "model":["1",0],"positive":["2",0],"negative":["2",0],"latent_image":["3",0]}},
"5":{"class_type":"VAEDecode","inputs":{"samples":["4",0],"vae":["1",2]}},
"6":{"class_type":"PreviewImage","inputs":{"images":["5",0]}}}}`

// newBusyFarm returns a farm in which the prompt firstID of the client "other" stays in its second
// step, and the prompt secondID of the client "run" waits.
func newBusyFarm(t *testing.T) localFarm {
	t.Helper()
	must := func(err error) {
		if t.Helper(); err != nil {
			t.Fatal(err)
		}
	}
	var isInSecondStep atomic.Bool
	worker, err := comfyworker.Start(comfyworker.Config{
		Files: map[string][]string{"CheckpointLoaderSimple.ckpt_name": {"sd.safetensors"}},
		Node: func(ctx context.Context, _ comfyworker.Node, step int) error {
			if step == 2 {
				isInSecondStep.Store(true)
				<-ctx.Done()
			}
			return nil
		},
	})
	must(err)
	t.Cleanup(worker.Kill)
	workers, err := pool.New(pool.Config{Dir: t.TempDir(), Workers: func(ctx context.Context, fn func([]pool.Registration)) error {
		fn([]pool.Registration{{Name: "den", URL: worker.URL()}})
		<-ctx.Done()
		return nil
	}})
	must(err)
	server, err := comfy.New(comfy.Config{Backend: workers, Dir: t.TempDir()})
	must(err)
	var running sync.WaitGroup
	t.Cleanup(running.Wait)
	ready := make(chan struct{})
	running.Go(func() { _ = workers.Run(t.Context()) })
	running.Go(func() { _ = server.RunQueue(t.Context(), func() { close(ready) }) })
	<-ready
	until(t, "the worker answers", func() bool { return workers.Check(&comfy.Prompt{}) == nil })
	for _, p := range [][2]string{{firstID, "other"}, {secondID, "run"}} {
		w, ctx := httptest.NewRecorder(), comfy.WithCaller(t.Context(), p[1], false)
		server.Handler().ServeHTTP(w, httptest.NewRequestWithContext(ctx, "POST", "/prompt", strings.NewReader(fmt.Sprintf(samplerPrompt, p[0]))))
		if w.Code != http.StatusOK {
			t.Fatalf("POST /prompt: %d %s", w.Code, w.Body)
		}
	}
	// An earlier request would cache a forecast in which both prompts wait.
	until(t, "the first prompt runs", isInSecondStep.Load)
	return localFarm{server}
}

func (r *rig) queueAnswers() {
	for _, rt := range r.server.queueRoutes() {
		if a := r.do(string(rt.scope), rt.method, filled(rt.pattern), nil); a.status != http.StatusServiceUnavailable {
			r.Errorf("%s %s without the ComfyUI API: %d", rt.method, rt.pattern, a.status)
		}
	}
	farm := newBusyFarm(r.T)
	q := newRig(r.T, func(cfg *Config) { cfg.Farm = farm })
	q.api = r.api
	until(r.T, "the first step is done", func() bool {
		return strings.Contains(string(q.do("watch", "GET", "/v1/prompts/"+firstID, nil).body), `"step":1,"steps":3,"previews":1`)
	})
	q.checkQueueObjects(`"models":["sd.safetensors"]`, secondID+`":{`, "1 prompt running and 1 waiting on 1 worker.")
	for _, c := range []struct {
		token, method, path string
		status              int
		text                string
	}{
		{"run", "GET", "/v1/queue", 200, `"state":"running"`},
		{"watch", "GET", "/v1/prompts?limit=1", 200, `"total":2,"next":1`},
		{"watch", "GET", "/v1/prompts?client=run", 200, `"reason":"busy"`},
		{"watch", "GET", "/v1/prompts?state=running&offset=5", 200, `{"prompts":[],"total":1}`},
		{"watch", "GET", "/v1/prompts?limit=1000000000", 400, "from 1 to 1000"},
		{"watch", "GET", "/v1/prompts?state=done", 400, "give waiting or running"},
		{"watch", "GET", "/v1/prompts/third", 404, "third"},
		{"watch", "GET", "/v1/prompts/" + firstID + "/preview", 200, "\xff\xd8"},
		{"run", "GET", "/v1/prompts/" + firstID + "/preview", 403, "another client"},
		{"run", "GET", "/v1/prompts/" + secondID + "/preview", 204, ""},
		{"run", "POST", "/v1/queue/pause", 403, "operate"},
		{"operate", "POST", "/v1/queue/pause", 200, `"paused":true`},
		{"watch", "GET", "/v1/prompts/" + secondID, 200, `"reason":"queue_paused"`},
		{"operate", "POST", "/v1/queue/resume", 200, `"paused":false`},
		{"watch", "POST", "/v1/prompts/" + secondID + "/cancel", 403, "scope"},
		{"run", "POST", "/v1/prompts/" + firstID + "/cancel", 403, "another client"},
		{"run", "POST", "/v1/prompts/" + secondID + "/cancel", 200, `"state":"cancelled"`},
		{"run", "POST", "/v1/prompts/" + secondID + "/cancel", 404, secondID},
		{"operate", "POST", "/v1/prompts/" + firstID + "/cancel", 200, `"id":"` + firstID},
	} {
		if a := q.do(c.token, c.method, c.path, nil); a.status != c.status || !strings.Contains(string(a.body), c.text) {
			r.Errorf("%s %s as %s: %d %.600s, want %d with %q", c.method, c.path, c.token, a.status, a.body, c.status, c.text)
		}
	}
	until(r.T, "the running prompt is cancelled", func() bool {
		return strings.Contains(string(q.do("run", "GET", "/v1/prompts/"+firstID, nil).body), `"state":"cancelled"`)
	})
}

// checkQueueObjects waits until the queue's live objects contain the texts, and checks their schema.
func (r *rig) checkQueueObjects(texts ...string) {
	r.Helper()
	reader := r.server.hub.Watch("queue", "worker", "prompt")
	defer reader.Close()
	var objects []byte
	until(r.T, "the queue is published", func() bool {
		objects, _ = json.Marshal(reader.Snapshot(r.Context()))
		return strings.Contains(string(objects), `"headline"`)
	})
	if err := r.api.validate("/components/schemas/Objects", objects); err != nil {
		r.Error(err)
	}
	for _, text := range texts {
		if !strings.Contains(string(objects), text) {
			r.Errorf("%s is missing in %s", text, objects)
		}
	}
}

// offFarm is a cluster in which no coordinator serves the ComfyUI API.
type offFarm struct{}

func (offFarm) ServeFarm(http.ResponseWriter, *http.Request, string, bool) error {
	return queueview.ErrOff
}

func TestQueueObjectsSayWhyThereIsNoQueue(t *testing.T) {
	newRig(t, func(cfg *Config) { cfg.Farm = offFarm{} }).checkQueueObjects(`"off":true`, "Each ComfyUI keeps its own queue.")
	newRig(t).checkQueueObjects(`"available":false`, "--comfy-listen")
	newRig(t, func(cfg *Config) { cfg.Farm = localFarm{} }).checkQueueObjects(`"available":false`, "no coordinator runs the queue")
}
