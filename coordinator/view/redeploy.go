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
	spec := WholeSpec(d)
	current := func(id string) string {
		return cmp.Or(d.GetReplacements()[id], d.GetSecond().GetReplacements()[id], id)
	}
	spec.Model, spec.With = current(spec.Model), current(spec.With)
	for _, l := range spec.Loras {
		l.Id = current(l.Id)
	}
	return spec
}

// WholeSpec returns a copy of a deployment's spec that deploys it again unchanged. The stored spec of
// a pair does not, because it lacks the second model's LoRAs.
func WholeSpec(d *pb.DeploymentStatus) *pb.DeploymentSpec {
	spec := proto.CloneOf(d.GetSpec())
	if second := d.GetSecond().GetSpec(); second != nil {
		spec.Loras = LoRAsOfPair(spec, second)
	}
	return spec
}

// LoRAsOfPair returns copies of the operator's LoRAs in the stored specs of a pair. Each name has the
// suffix that assigns the LoRA to the same model again.
func LoRAsOfPair(first, second *pb.DeploymentSpec) (all []*pb.LoRA) {
	add := func(spec *pb.DeploymentSpec, suffix string) {
		for _, l := range spec.GetLoras() {
			if !l.GetBrought() {
				l = proto.CloneOf(l)
				l.Name += suffix
				all = append(all, l)
			}
		}
	}
	add(first, "@high")
	add(second, "@low")
	return all
}
