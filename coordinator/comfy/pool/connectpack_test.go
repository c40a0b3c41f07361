// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/distorch/distorch/test/support/comfyworker"
)

// unconnected returns a worker whose node pack lists no model, for a reason.
func unconnected(t *testing.T, problem menuProblem) *comfyworker.Worker {
	t.Helper()
	loader := fmt.Sprintf(`{"input": {"required": {"model": [[%q], {"distorch_problem": %q}]}}, "output": ["MODEL"]}`, noCluster, problem)
	return scripted(t, comfyworker.Config{Classes: map[string]json.RawMessage{DefaultLoader: json.RawMessage(loader)}})
}

func TestConnectPack(t *testing.T) {
	for name, c := range map[string]struct {
		worker        *comfyworker.Worker
		line, problem string
	}{
		"no line":                {unconnected(t, problemNoLine), "line", ""},
		"a revoked token":        {unconnected(t, problemRefusedLine), "line", ""},
		"a cluster that is down": {unconnected(t, "unavailable"), "", "not connected to the cluster"},
		"a working line":         {packed(t, comfyworker.Config{}, "flux.safetensors"), "", ""},
		"no pack":                {scripted(t, comfyworker.Config{}), "", "distorch comfy install"},
	} {
		problem := ConnectPack(t.Context(), "den", c.worker.URL(), func(context.Context) (string, error) { return "line", nil })
		if got := c.worker.Connection(); got != c.line || (problem == "") != (c.problem == "") || !strings.Contains(problem, c.problem) {
			t.Errorf("%s: it got the line %q, with the problem %q", name, got, problem)
		}
	}
}

func TestPackThatHasNotNoticedARevocationIsConnected(t *testing.T) {
	before, after := packed(t, comfyworker.Config{}, "flux.safetensors"), unconnected(t, problemRefusedLine)
	var requests atomic.Int32
	server := httptest.NewServer(&httputil.ReverseProxy{Rewrite: func(r *httputil.ProxyRequest) {
		worker := after
		if requests.Add(1) == 1 {
			worker = before
		}
		target, _ := url.Parse(worker.URL())
		r.SetURL(target)
	}})
	defer server.Close()
	problem := ConnectPack(t.Context(), "den", server.URL, func(context.Context) (string, error) { return "line", nil })
	if got := after.Connection(); got != "line" || problem != "" {
		t.Errorf("it got the line %q, with the problem %q", got, problem)
	}
}

func TestFailedConnectionIsListed(t *testing.T) {
	refuse := func(context.Context) (string, error) { return "", errors.New("too many tokens") }
	p := started(t, Config{Connection: refuse, ConnectRegistered: true}, unconnected(t, problemNoLine))
	if got := p.State()[0]; got.Replaces || !strings.Contains(got.Problem, "cannot connect its node pack to the cluster: too many tokens") {
		t.Errorf("replaces loaders: %v, problem %q", got.Replaces, got.Problem)
	}
}
