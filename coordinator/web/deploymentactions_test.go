// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"strings"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// deploymentActionAnswers gets the documented answers of summary, unload and replan.
func (r *rig) deploymentActionAnswers() {
	r.change(func() {
		r.specs["high"] = &pb.DeploymentSpec{Name: "high", Model: "tiny", Client: "den", Second: "low", Generation: 1}
		r.specs["low"] = &pb.DeploymentSpec{Name: "low", Model: "tiny", Client: "den", First: "high"}
		r.specs["large"] = &pb.DeploymentSpec{Name: "large", Model: "huge", Client: "den"}
	})
	if a := r.do("run", "GET", "/v1/summary", nil); a.status != 200 || !strings.Contains(string(a.body), `"text":"Low-noise model`) {
		r.Errorf("GET /v1/summary: %d %s", a.status, a.body)
	}
	for _, c := range []struct {
		token, path string
		want        int
		text        string
	}{
		{"watch", "high/unload", 403, "operate"},
		{"operate", "%3Cb%3E/unload", 404, "there is no deployment"},
		{"operate", "nothing/replan", 404, "there is no deployment"},
		{"operate", "large/replan", 409, "keeps its plan"},
		{"operate", "large/unload", 200, "large"},
		{"operate", "low/unload", 200, "high"}, // a pair is removed by its first model
		{"operate", "low/replan", 200, "low"},
	} {
		if a := r.do(c.token, "POST", "/v1/deployments/"+c.path, nil); a.status != c.want || !strings.Contains(string(a.body), c.text) {
			r.Errorf("POST %s: %d %s, want %d with %q", c.path, a.status, a.body, c.want, c.text)
		}
	}
	r.change(func() {
		if r.specs["high"] != nil || r.specs["low"].GetGeneration() != 1 {
			r.Errorf("the actions left %v", r.specs)
		}
		delete(r.specs, "low")
	})
}
