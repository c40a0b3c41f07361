// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"bytes"
	"context"
	"fmt"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/placement/planner/routes"
)

const promptForecastPath = "/v1/prompt-forecast"

// ForecastPrompt fails with the code that the first sampling names, and otherwise returns its width as the seconds.
func (c *cluster) ForecastPrompt(_ context.Context, r routes.Request) (*routes.Forecast, error) {
	failures := map[string]codes.Code{"missing": codes.NotFound, "old": codes.FailedPrecondition, "off": codes.Unavailable}
	if code, fails := failures[r.Samplings[0].Name]; fails {
		return nil, status.Error(code, "the file cannot be read")
	}
	return &routes.Forecast{
		Here: &routes.Estimate{Obstacle: "it is too large"},
		GPUs: map[string]*routes.Estimate{r.GPUs[0].Device: {Seconds: float64(r.Samplings[0].Width)}},
	}, nil
}

func (r *rig) promptForecastAnswers() {
	r.Helper()
	body := func(name string) []byte {
		return fmt.Appendf(nil, `{"samplings":[{"folder":"checkpoints","name":%q,"width":64,"height":64,"steps":4}],
			"forwards_per_step":1,"comfyui":{"ram_bytes":1},"gpus":[{"device":"a/cuda:0"}]}`, name)
	}
	for _, c := range []struct {
		body   []byte
		status int
		want   string
	}{
		{body("tiny"), 200, `"gpus":{"a/cuda:0":{"seconds":64,`},
		{[]byte(`{"colour":1}`), 400, "colour"},
		{body("missing"), 404, "cannot be read"},
		{body("old"), 409, "cannot be read"},
		{bytes.Repeat([]byte(" "), maxJSONBody+1), 413, "too_large"},
		{body("off"), 503, "cannot be read"},
	} {
		if a := r.do("run", "POST", promptForecastPath, c.body); a.status != c.status || !strings.Contains(string(a.body), c.want) {
			r.Errorf("%.80s: %d %s; want %d with %s", c.body, a.status, a.body, c.status, c.want)
		}
	}
}
