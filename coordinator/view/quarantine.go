// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package view

import (
	"fmt"
	"math"
	"time"

	"github.com/distorch/distorch/internal/base/nodename"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Quarantine is the temporary exclusion of a node from a deployment's plans.
type Quarantine struct {
	nodename.On
	Kind         string    `json:"kind"`
	Reason       string    `json:"reason"`
	RetrySeconds float64   `json:"retry_seconds"` // until the next try at the latest
	RetryAt      time.Time `json:"retry_at"`
}

// Quarantines returns those of a deployment; nil if no node is excluded.
func Quarantines(d *pb.DeploymentStatus) (out []Quarantine) {
	for _, q := range d.GetQuarantines() {
		out = append(out, Quarantine{nodename.Of(q.GetNodeName(), q.GetNode()), q.GetKind(), q.GetReason(), q.GetRetrySeconds(), time.Unix(q.GetRetryUnix(), 0).UTC()})
	}
	return out
}

// Text is the quarantine's line in a status.
func (q Quarantine) Text() string { return "excluded: " + q.Reason + "; " + NextTry(q.RetrySeconds) }

// Former is the plan that a deployment had before a failure or a drain, and returns to.
type Former struct {
	Step  float64  `json:"step_seconds"`
	Nodes []string `json:"nodes"`
	Text  string   `json:"text"` // says what the return waits for
}

// FormerPlan returns that of a deployment, or nil.
func FormerPlan(d *pb.DeploymentStatus) *Former {
	f := d.GetFormer()
	if f == nil {
		return nil
	}
	return &Former{f.GetStepSeconds(), f.GetNodes(), f.GetText()}
}

// NextTry says when something is retried: "next try in 23 s".
func NextTry(seconds float64) string {
	return fmt.Sprintf("next try in %.0f s", max(1, math.Ceil(seconds)))
}
