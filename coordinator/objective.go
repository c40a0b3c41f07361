// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/placement"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// objectiveOf returns a deployment's objective. The default is the latency of one step, which is
// two forwards for a model with classifier-free guidance.
func objectiveOf(r *pb.ModelRecord, spec *pb.DeploymentSpec) string {
	o, err := placement.ParseObjective(spec.GetObjective())
	if err == nil && o != (placement.Objective{}) {
		return o.Word()
	}
	p, err := families.Params(r.GetArchitecture(), r.GetHyperParameters())
	if err != nil {
		return placement.Objective{}.Word() // a newer build's record
	}
	names := []string{r.GetName()}
	for _, l := range spec.GetLoras() {
		names = append(names, l.GetName())
	}
	if families.Branches(p, names...) > 1 {
		return string(placement.ObjectivePair)
	}
	return placement.Objective{}.Word()
}
