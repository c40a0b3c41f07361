// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package view

import (
	"cmp"

	"google.golang.org/protobuf/proto"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// SpecForRedeploy returns a copy of a deployment's spec in which replaced files have their new ids.
func SpecForRedeploy(d *pb.DeploymentStatus) *pb.DeploymentSpec {
	spec := proto.CloneOf(d.GetSpec())
	current := func(id string) string { return cmp.Or(d.GetReplacements()[id], id) }
	spec.Model, spec.With = current(spec.Model), current(spec.With)
	for _, l := range spec.Loras {
		l.Id = current(l.Id)
	}
	return spec
}
