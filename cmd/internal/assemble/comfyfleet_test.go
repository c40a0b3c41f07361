// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"encoding/json"
	"encoding/pem"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/distorch/distorch/internal/base/network"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/test/support/comfyworker"
)

// studio is an API server with a StatefulSet of ComfyUI workers, each of which runs as
// soon as it is to be there.
type studio struct {
	t       *testing.T
	mu      sync.Mutex
	workers []*comfyworker.Worker
	scales  []int // that were set
}

func (s *studio) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	s.mu.Lock()
	defer s.mu.Unlock()
	var answer any
	switch {
	case strings.HasSuffix(r.URL.Path, "/statefulsets/comfyui/scale"):
		scale := struct {
			Spec struct {
				Replicas int `json:"replicas"`
			} `json:"spec"`
		}{}
		if r.Method == http.MethodPut {
			if err := json.NewDecoder(r.Body).Decode(&scale); err != nil {
				s.t.Error(err)
			}
			s.scales = append(s.scales, scale.Spec.Replicas)
			s.have(scale.Spec.Replicas)
		}
		scale.Spec.Replicas = len(s.workers)
		answer = scale
	case strings.HasSuffix(r.URL.Path, "/endpointslices"):
		items := []any{}
		for i, worker := range s.workers {
			var port int
			if _, err := fmt.Sscanf(worker.Address(), "127.0.0.1:%d", &port); err != nil {
				s.t.Error(err)
			}
			items = append(items, map[string]any{
				"ports":     []any{map[string]any{"port": port}},
				"endpoints": []any{map[string]any{"addresses": []string{"127.0.0.1"}, "targetRef": map[string]any{"name": fmt.Sprintf("comfyui-%d", i)}}},
			})
		}
		answer = map[string]any{"items": items}
	default:
		http.NotFound(w, r)
		return
	}
	if err := json.NewEncoder(w).Encode(answer); err != nil {
		s.t.Error(err)
	}
}

func (s *studio) have(n int) {
	for len(s.workers) > n {
		s.workers[len(s.workers)-1].Kill()
		s.workers = s.workers[:len(s.workers)-1]
	}
	for len(s.workers) < n {
		w, err := comfyworker.Start(comfyworker.Config{Network: network.From(testContext(s.t))})
		if err != nil {
			s.t.Error(err)
			return
		}
		s.workers = append(s.workers, w)
	}
}

func (s *studio) running() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.workers)
}

// account is the folder of a service account for a server.
func account(t *testing.T, server *httptest.Server) string {
	t.Helper()
	dir := t.TempDir()
	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})
	for name, content := range map[string]string{"ca.crt": string(ca), "token": "t", "namespace": "studio"} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	return dir
}

// TestComfyWorkersScale: the first worker says what there is, then none runs until a
// prompt comes.
func TestComfyWorkersScale(t *testing.T) { simulate(t, testComfyWorkersScale) }

func testComfyWorkersScale(t *testing.T) {
	s := &studio{t: t}
	server := &httptest.Server{Listener: listen(t), Config: &http.Server{Handler: s}}
	server.StartTLS()
	t.Cleanup(func() { server.Close(); s.have(0) })
	cfg := testConfig(t.TempDir())
	cfg.Comfy.Listen = "127.0.0.1:0"
	cfg.Comfy.Scale.StatefulSet, cfg.Comfy.Scale.Idle = "comfyui", time.Second
	cfg.Kubernetes.API, cfg.Kubernetes.AccountDir = server.URL, account(t, server)
	control := pb.NewControlClient(operator(t, startCoordinator(t, cfg)))
	list, err := control.ListComfyWorkers(t.Context(), &pb.ListComfyWorkersRequest{})
	if err != nil {
		t.Fatal(err)
	}
	base := "http://" + list.Listen
	eventually(t, "the nodes are known", func() bool { return strings.Contains(string(httpBody(t, "GET", base+"/object_info", "")), "SaveImage") })
	s.mu.Lock()
	if len(s.workers) > 0 && !strings.HasPrefix(s.workers[0].Connection(), "distorch1.") {
		t.Errorf("its node pack was given %q", s.workers[0].Connection())
	}
	s.mu.Unlock()
	eventually(t, "no worker runs", func() bool { return s.running() == 0 })
	var queued struct {
		PromptID string `json:"prompt_id"`
	}
	if err := json.Unmarshal(httpBody(t, "POST", base+"/prompt", comfyPrompt), &queued); err != nil {
		t.Fatal(err)
	}
	eventually(t, "the prompt has run", func() bool {
		return strings.Contains(string(httpBody(t, "GET", base+"/history/"+queued.PromptID, "")), "here_00001_.png")
	})
	s.mu.Lock()
	defer s.mu.Unlock()
	if got := fmt.Sprint(s.scales); !strings.HasPrefix(got, "[1 0 1") {
		t.Errorf("scales %s, want 1, 0, 1", got)
	}
}
