// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"bytes"
	"context"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/distorch/distorch/test/support/comfyworker"
)

// inFolder moves the classes of withPackClasses to another folder of custom_nodes.
func inFolder(cfg comfyworker.Config, folder string) comfyworker.Config {
	for name, class := range cfg.Classes {
		cfg.Classes[name] = bytes.ReplaceAll(class, []byte("custom_nodes.Pack"), []byte("custom_nodes."+folder))
	}
	return cfg
}

func TestPackHasOneHomeUnderAnyFolderName(t *testing.T) {
	simulate(t, func(t *testing.T) {
		var workers []*comfyworker.Worker
		for _, folder := range []string{"A-Pack", "Pack", "Pack-main"} {
			workers = append(workers, scripted(t, inFolder(withPackClasses(map[string]http.HandlerFunc{"/api/distorch/node-state": answering(
				`{"SaveCount": {"cause": "it counts"}, "SavePlain": {}, "SaveLoaded": {"cause": "it changes", "explained_by_file": true}}`)}), folder)))
		}
		a, b, c := Registration{Name: "a", URL: workers[0].URL()}, Registration{Name: "b", URL: workers[1].URL()}, Registration{Name: "c", URL: workers[2].URL()}
		var register func([]Registration)
		p := started(t, Config{Poll: time.Second, Workers: func(ctx context.Context, fn func([]Registration)) error {
			register = fn
			fn([]Registration{b})
			<-ctx.Done()
			return nil
		}}, workers[1])
		for _, all := range [][]Registration{{b}, {b, c}, {a, b, c}} {
			register(all)
			time.Sleep(time.Second)
			requireCandidates(t, p, classPrompt(t, "SaveCount", ""), "b")
			requireCandidates(t, p, classPrompt(t, "SaveLoaded", ""), "b")
		}
	})
}

func TestPacksThatShareOneClassStayApart(t *testing.T) {
	first, second := withPackClasses(nil), inFolder(withPackClasses(nil), "Other")
	delete(first.Classes, "SaveLoaded")
	delete(second.Classes, "SaveCount")
	p := started(t, Config{}, scripted(t, first), scripted(t, second))
	requireCandidates(t, p, classPrompt(t, "SaveCount", ""), "a")
	requireCandidates(t, p, classPrompt(t, "SaveLoaded", ""), "b")
}

func TestHandlersDoNotRunAgainUnderAnotherFolderName(t *testing.T) {
	a, b := startSeedPack(t, http.StatusOK), startSeedPackIn(t, http.StatusOK, "Pack-main")
	p := started(t, Config{}, a.Worker, b.Worker)
	s := startSplitServer(t, p, t.TempDir(), &recordMap{all: map[string][]byte{}})
	if status, body := s.call("POST", "/prompt", seedRequest("SavePlain", "7")); status != http.StatusOK {
		t.Fatalf("%d %s", status, body)
	}
	s.awaitHistory(t, p, 1)
	handledOnA, onA := a.bodies()
	handledOnB, onB := b.bodies()
	if count := len(handledOnA) + len(handledOnB); count != 1 {
		t.Errorf("the handlers have run %d times", count)
	}
	if got := strings.Join(append(onA, onB...), ""); !strings.Contains(got, `"distorch_handled":["pack","pack-main"]`) {
		t.Errorf("the submission is %s", got)
	}
}
