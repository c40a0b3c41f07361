// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package deploy

import (
	"github.com/distorch/distorch/internal/base/nodename"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// fasterView is a faster plan that could replace the running one.
type fasterView struct {
	Step     float64       `json:"step_seconds"`
	Nodes    []string      `json:"nodes"`
	PlacedOn []nodename.On `json:"placed_on"` // the same, with their ids
	Text     string        `json:"text"`
}

// newFasterView takes the names of nodes by their ids.
func newFasterView(f *pb.FasterPlan, names map[string]string) *fasterView {
	if f == nil {
		return nil
	}
	ids := map[string]string{}
	for id, name := range names {
		ids[name] = id
	}
	v := &fasterView{Step: f.GetStepSeconds(), Nodes: f.GetNodes(), Text: f.GetText()}
	for _, name := range v.Nodes {
		v.PlacedOn = append(v.PlacedOn, nodename.Of(name, ids[name]))
	}
	return v
}
