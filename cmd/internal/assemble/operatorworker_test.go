// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/distorch/distorch/coordinator/comfy/pool"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/test/support/comfyworker"
	"github.com/distorch/distorch/transport/identity"
)

const (
	// packSampler is a node class that needs a working connection line, as the node pack's models do.
	packSampler = "ClusterImage"
	// packListLifetime is FRESH_SECONDS of comfyui/cluster/cluster.py.
	packListLifetime = 10 * time.Second
	nodeDuration     = 730 * time.Millisecond

	// The node pack's codes for a line that does not work.
	packNoLine      = "no_connection"
	packRefusedLine = "unauthenticated"
)

// dayWorker is a machine with a fake ComfyUI and an imitation of the node pack. The pack keeps its connection
// line through restarts, and its menu shows a refused line late, because it caches the cluster's lists.
type dayWorker struct {
	t       *testing.T
	address string
	comfyUI *comfyworker.Worker // nil while it is stopped

	mu          sync.Mutex
	line        string
	listExpires time.Time
	listProblem string
}

func newDayWorker(t *testing.T, address string) *dayWorker { return &dayWorker{t: t, address: address} }

func (w *dayWorker) isRunning() bool { return w.comfyUI != nil }

func (w *dayWorker) start() {
	w.comfyUI = startComfyWorker(w.t, comfyworker.Config{Listen: w.address, Node: w.runNode, Intercept: w.servePack, Classes: map[string]json.RawMessage{
		pool.DefaultLoader: describeLoader(""),
		packSampler:        json.RawMessage(`{"input": {"required": {"seed": ["INT", {}]}}, "output": ["IMAGE"]}`),
	}})
}

func (w *dayWorker) stop() {
	w.comfyUI.Kill()
	w.comfyUI = nil
}

// tryToken returns the HTTP status of a request with a connection line, or 0 without an answer.
func tryToken(ctx context.Context, c identity.Connection) int {
	roots := x509.NewCertPool()
	roots.AddCert(c.CA)
	request, _ := http.NewRequestWithContext(ctx, http.MethodGet, "https://"+dayCoordinator+"/v1", nil)
	request.Header.Set("Authorization", "Bearer "+c.Secret)
	code, _ := roundTrip(&http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots, ServerName: identity.WebHost, CurvePreferences: []tls.CurveID{tls.X25519}}}, request)
	return code
}

// tryLine returns the pack's code for a line that does not work, or "". It waits for an unreachable cluster.
func (w *dayWorker) tryLine(ctx context.Context, line string) (problem string) {
	c, err := identity.ParseConnection(line)
	if err != nil {
		return packNoLine
	}
	for {
		switch tryToken(onNetwork(ctx, w.t), c) {
		case http.StatusOK:
			return ""
		case http.StatusUnauthorized:
			return packRefusedLine
		}
		if !backoff.Sleep(ctx, 2*time.Second) {
			return ""
		}
	}
}

func (w *dayWorker) runNode(ctx context.Context, n comfyworker.Node, _ int) error {
	if !backoff.Sleep(ctx, nodeDuration) || n.Class != packSampler {
		return nil
	}
	w.mu.Lock()
	line := w.line
	w.mu.Unlock()
	if problem := w.tryLine(ctx, line); problem != "" {
		return &comfyworker.Exception{Type: "DistorchNotConnected", Message: problem}
	}
	return nil
}

func describeLoader(problem string) json.RawMessage {
	if problem == "" {
		return json.RawMessage(`{"input": {"required": {"model": [["image.safetensors"], {}]}, "hidden": {"instead_of": ["STRING", {}]}}, "output": ["MODEL"]}`)
	}
	return json.RawMessage(`{"input": {"required": {"model": [["(no cluster)"], {"distorch_problem": "` + problem + `"}]}}, "output": ["MODEL"]}`)
}

// listModels returns the problem that the pack's menu shows. As in the pack, a stale list is served once more.
func (w *dayWorker) listModels(ctx context.Context) (problem string) {
	w.mu.Lock()
	line, expires, problem := w.line, w.listExpires, w.listProblem
	w.mu.Unlock()
	if time.Now().Before(expires) {
		return problem
	}
	fresh := w.tryLine(ctx, line)
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.line == line {
		w.listExpires, w.listProblem = time.Now().Add(packListLifetime), fresh
	}
	if expires.IsZero() {
		return fresh
	}
	return problem
}

func (w *dayWorker) servePack(comfyUI http.Handler) http.Handler {
	return http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
		switch {
		case r.URL.Path == "/api/distorch/connection":
			line, _ := io.ReadAll(r.Body)
			if problem := w.tryLine(r.Context(), string(line)); problem != "" {
				http.Error(rw, problem, http.StatusBadRequest)
				return
			}
			w.mu.Lock()
			w.line, w.listExpires = string(line), time.Time{}
			w.mu.Unlock()
			_, _ = io.WriteString(rw, "{}")
		case strings.HasPrefix(r.URL.Path, "/api/object_info"):
			plain := httptest.NewRecorder()
			comfyUI.ServeHTTP(plain, r)
			maps.Copy(rw.Header(), plain.Header())
			connected, _ := json.Marshal(describeLoader(""))
			_, _ = io.WriteString(rw, strings.Replace(plain.Body.String(), string(connected), string(describeLoader(w.listModels(r.Context()))), 1))
		default:
			comfyUI.ServeHTTP(rw, r)
		}
	})
}
