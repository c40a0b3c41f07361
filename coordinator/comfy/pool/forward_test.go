// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/test/support/comfyworker"
)

// requestLog holds the requests that a worker has received from the endpoint's clients.
type requestLog struct {
	mu  sync.Mutex
	all []*http.Request
}

// intercept records the forwarded requests, and lets serve answer them.
func (l *requestLog) intercept(serve http.HandlerFunc) func(http.Handler) http.Handler {
	return func(next http.Handler) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.Header.Get("Via") == "" {
				next.ServeHTTP(w, r)
				return
			}
			l.mu.Lock()
			l.all = append(l.all, r.Clone(context.Background()))
			l.mu.Unlock()
			serve(w, r)
		})
	}
}

func (l *requestLog) take() (all []*http.Request) {
	l.mu.Lock()
	defer l.mu.Unlock()
	all, l.all = l.all, nil
	return all
}

func answering(text string) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, text) }
}

// operate calls a route of the farm.
func (s splitServer) operate(isOperator bool, method, path, body string) (int, string) {
	w, ctx := httptest.NewRecorder(), comfy.WithCaller(context.Background(), "ada", isOperator)
	s.server.FarmHandler().ServeHTTP(w, httptest.NewRequestWithContext(ctx, method, path, strings.NewReader(body)))
	return w.Code, w.Body.String()
}

func (s splitServer) allow(t *testing.T, prefix string) {
	t.Helper()
	if status, body := s.operate(true, "POST", "/v1/queue/routes", `{"allow":["`+prefix+`"]}`); status != http.StatusOK {
		t.Fatalf("allow %s: %d %s", prefix, status, body)
	}
}

func TestRoutesNeedAStoredAllowance(t *testing.T) {
	var log requestLog
	p := started(t, Config{},
		scripted(t, comfyworker.Config{Intercept: new(requestLog).intercept(http.NotFound)}),
		scripted(t, comfyworker.Config{Intercept: log.intercept(answering("menu"))}))
	dir, state := t.TempDir(), &recordMap{all: map[string][]byte{}}
	s := startSplitServer(t, p, dir, state)
	const command = "distorch comfy routes allow /pack"
	for method, want := range map[string]int{"GET": 404, "POST": 405} {
		if status, body := s.call(method, "/api/pack/menu", ""); status != want || !strings.Contains(body, command) {
			t.Errorf("%s before the allowance: %d %s", method, status, body)
		}
	}
	if _, queue := s.operate(true, "GET", "/v1/queue", ""); !strings.Contains(queue, `"command":"`+command+`"`) {
		t.Errorf("the dashboard's queue lacks the command: %s", queue)
	}
	if status, _ := s.operate(false, "POST", "/v1/queue/routes", `{"allow":["/pack"]}`); status != http.StatusForbidden || len(log.take()) > 0 {
		t.Errorf("a client's allowance got %d, or a refused request has reached the worker", status)
	}
	s.allow(t, "/api/pack/menu/")
	s.stop()
	s = startSplitServer(t, p, dir, state)
	for path, want := range map[string]int{"/pack/menu": 200, "/api/pack/menu/a%2Fb": 200, "/pack/menus": 404, "/pack/install": 404} {
		if status, body := s.call("GET", path, ""); status != want || want == 200 && body != "menu" {
			t.Errorf("%s: %d %s", path, status, body)
		}
	}
	if status, body := s.operate(true, "POST", "/v1/queue/routes", `{"deny":["/pack/menu/a"]}`); status != http.StatusBadRequest {
		t.Errorf("denying a part of a prefix: %d %s", status, body)
	}
	s.operate(true, "POST", "/v1/queue/routes", `{"deny":["/pack"]}`)
	if status, _ := s.call("GET", "/pack/menu", ""); status != http.StatusNotFound {
		t.Errorf("after the denial: %d", status)
	}
}

func TestForwardedRequestsStayInsideTheirPrefix(t *testing.T) {
	var log requestLog
	p := started(t, Config{}, scripted(t, comfyworker.Config{Intercept: log.intercept(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Location", "http://elsewhere.invalid/")
		w.Header().Set("Set-Cookie", "a=b")
		w.WriteHeader(http.StatusFound)
	})}))
	s := startSplitServer(t, p, t.TempDir(), &recordMap{all: map[string][]byte{}})
	s.allow(t, "/pack")
	for _, prefix := range []string{"/", "/api", "/distorch", "/api/api/Distorch/setup", "/manager", "/v2/manager", "/customnode", "/queue", "/users", "/internal", "/pack/..", "http://a/b"} {
		if status, body := s.operate(true, "POST", "/v1/queue/routes", `{"allow":["`+prefix+`"]}`); status != http.StatusBadRequest {
			t.Errorf("allow %s: %d %s", prefix, status, body)
		}
	}
	for _, path := range []string{
		"/pack/../distorch/setup", "/pack/%2e%2e/distorch/setup", "/pack/..%5Cdistorch", "/pack/..;/distorch/setup", "/pack/%2Fetc%2Fhosts", "/pack/C:%5Cx",
		"//elsewhere.invalid/pack", "/pack/view?filename=../x.mp4", "/pack/view?filename=x.mp4&subfolder=/etc", "/pack/view?filename=http://elsewhere.invalid/x.mp4",
		"/distorch/setup", "/distorch/setup%3F.json", "/api/manager/reboot", "/manager/reboot%23.js", "/x/%2e%2e/distorch/a.json", "/models/..%2Fdistorch%2Fsetup",
	} {
		if status, _ := s.call("GET", path, ""); len(log.take()) > 0 {
			t.Errorf("%s has reached the worker, with the status %d", path, status)
		}
	}
	s.call("GET", "/other/reboot%3F.json", "")
	if got := log.take(); len(got) != 1 || got[0].URL.Path != "/other/reboot?.json" {
		t.Errorf("a file's name has become a query: %v", got)
	}
	r, w := httptest.NewRequest("POST", "http://elsewhere.invalid/pack/x", nil), httptest.NewRecorder()
	r.Header = http.Header{"X-Distorch-Owner": {"code"}, "Authorization": {"secret"}, "Cookie": {"a=b"}}
	s.handler.ServeHTTP(w, r)
	got := log.take() // they have the header Via, for which the node pack refuses the owner's routes
	if len(got) != 1 || got[0].Header.Get("X-Distorch-Owner")+got[0].Header.Get("Authorization")+got[0].Header.Get("Cookie") != "" {
		t.Errorf("the worker got %v", got)
	}
	if w.Header().Get("Location")+w.Header().Get("Set-Cookie") != "" {
		t.Errorf("the client got the headers %v", w.Header())
	}
}

func TestForwardedRequestGetsItsFile(t *testing.T) {
	p := started(t, Config{}, scripted(t, comfyworker.Config{Intercept: func(next http.Handler) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			r.URL.Path = strings.Replace(r.URL.Path, "/pack/", "/api/", 1)
			next.ServeHTTP(w, r)
		})
	}}))
	clip := comfy.FileRef{Type: kindInput, Subfolder: "clips", Name: "a.mp4"}
	if _, err := p.Upload(t.Context(), &comfy.Upload{FileRef: clip, Content: strings.NewReader("video"), Size: 5}); err != nil {
		t.Fatal(err)
	}
	s := startSplitServer(t, p, t.TempDir(), &recordMap{all: map[string][]byte{}})
	s.allow(t, "/pack")
	if status, body := s.call("GET", "/pack/view?filename=a.mp4&subfolder=clips&type=input", ""); body != "video" {
		t.Errorf("%d %s", status, body)
	}
}

func TestPackMessagesReachTheClient(t *testing.T) {
	worker := scripted(t, withSaver(func(w *comfyworker.Worker, n comfyworker.Node) json.RawMessage {
		w.Broadcast("seed", 8)
		w.Broadcast("logs", "private")
		w.Broadcast("foreign", map[string]string{"prompt_id": "other"})
		w.Broadcast("own", map[string]string{"prompt_id": n.Prompt})
		return nil
	}))
	h, _, err := ran(t, started(t, Config{}, worker), saverPrompt(t, "x"))
	if kinds := strings.Join(h.kinds(), ","); err != nil || !strings.Contains(kinds, "executing 1,seed,own,") || h.last("own").Text("prompt_id") != "p" {
		t.Errorf("the client got %s (%v)", kinds, err)
	}
}

func TestPackMessageNamesTheFarmsFile(t *testing.T) {
	offering := func(content string) *comfyworker.Worker {
		cfg := withSaver(func(w *comfyworker.Worker, _ comfyworker.Node) json.RawMessage {
			w.Put(kindTemp, "", "offer_00001_.png", []byte(content))
			w.Broadcast("offer", json.RawMessage(`{"image": {"filename": "offer_00001_.png", "subfolder": "", "type": "temp"}}`))
			return nil
		})
		cfg.Intercept = func(next http.Handler) http.Handler {
			return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if r.URL.Path == "/api/view" { // the file is newer than any prompt
					w.Header().Set("Etag", `"7000000000000000-1"`)
				}
				next.ServeHTTP(w, r)
			})
		}
		return scripted(t, cfg)
	}
	p := started(t, Config{}, offering("a"), offering("b"))
	for range 2 {
		h, worker, err := ran(t, p, saverPrompt(t, "x"))
		raw, _ := h.last("offer").Get("image")
		image, _ := asObject(raw)
		if _, content := viewed(t, p, comfy.View{File: file{Type: kindTemp, Name: image.Text("filename")}}); err != nil || content != worker {
			t.Errorf("the offer %s of worker %s has the content %q (%v)", raw, worker, content, err)
		}
	}
}

func TestUnansweredQuestionIsReported(t *testing.T) {
	simulate(t, func(t *testing.T) {
		answered := make(chan struct{})
		chooser := withSaver(func(w *comfyworker.Worker, _ comfyworker.Node) json.RawMessage {
			for _, kind := range []string{"choose", "monitor", "monitor", "monitor"} {
				w.Broadcast(kind, nil)
			}
			<-answered
			return nil
		})
		chooser.Intercept = new(requestLog).intercept(func(http.ResponseWriter, *http.Request) { close(answered) })
		p := started(t, Config{Poll: time.Second}, scripted(t, comfyworker.Config{Intercept: new(requestLog).intercept(answering("idle"))}), scripted(t, chooser))
		s := startSplitServer(t, p, t.TempDir(), &recordMap{all: map[string][]byte{}})
		s.allow(t, "/pack")
		s.submit(saverPrompt(t, "x"))
		time.Sleep(2 * time.Minute)
		if got := strings.Join(s.server.Blockages(), ""); !strings.Contains(got, `holds worker b, and may wait for an answer: node "1" has made no progress since its message "choose"`) {
			t.Errorf("the blockages are %q", got)
		}
		w := httptest.NewRecorder()
		if s.handler.ServeHTTP(w, httptest.NewRequestWithContext(testContext(t), "POST", "/pack/answer", nil)); w.Body.String() == "idle" {
			close(answered)
			t.Fatal("the answer went to the idle worker")
		}
		s.awaitHistory(t, p, 1)
	})
}

func TestChatUsesTheClientsIDs(t *testing.T) {
	waiting, answers := make(chan string, 2), make(chan string, 1)
	cfg := withSaver(func(w *comfyworker.Worker, n comfyworker.Node) json.RawMessage {
		waiting <- n.Prompt
		w.Broadcast("chat.waiting", map[string]string{"prompt_id": n.Prompt})
		<-answers
		return nil
	})
	var worker *comfyworker.Worker
	cfg.Intercept = new(requestLog).intercept(func(w http.ResponseWriter, r *http.Request) {
		var got struct {
			Prompt string `json:"prompt_id"`
			Client string `json:"client_id"`
		}
		json.NewDecoder(r.Body).Decode(&got)
		w.Header().Set("Content-Type", "application/json")
		fmt.Fprintf(w, `[%q,%t,%t]`, got.Prompt, got.Prompt == <-waiting, string(quote(got.Client)) == string(worker.ExtraData()[0]["client_id"]))
		answers <- "hello"
	})
	worker = scripted(t, cfg)
	p := started(t, Config{}, worker)
	l, err := p.Reserve(saverPrompt(t, "x"))
	if err != nil {
		t.Fatal(err)
	}
	var reply []byte
	err = runOf(t, l, &heard{on: func(m comfy.Message) {
		if m.Type == "chat.waiting" {
			resp, err := p.Forward(t.Context(), &comfy.Forwarded{Method: "POST", Path: "/api/chat/input", Body: []byte(`{"prompt_id":"p","client_id":"theirs"}`), IsChat: true})
			if err == nil {
				reply, _ = io.ReadAll(resp.Body)
			}
		}
	}})
	if l.Release(); err != nil || string(reply) != `["p",true,true]` {
		t.Errorf("the reply is %s (%v)", reply, err)
	}
	defer close(answers)
	anonymous := saverPrompt(t, "y")
	anonymous.ExtraData = nil
	_, _, err = ran(t, p, anonymous)
	if failed, ok := errors.AsType[*comfy.PromptError](err); !ok || !strings.Contains(failed.Message, "client_id") {
		t.Errorf("a chat without a client: %v", err)
	}
}
