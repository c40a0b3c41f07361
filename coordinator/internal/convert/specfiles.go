// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package convert

import (
	"slices"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// SpecFiles returns the ids of a deployment's models and LoRAs, except uploads. spec may be nil.
func SpecFiles(st *store.State, spec *pb.DeploymentSpec) []string {
	ids := append([]string{spec.GetModel()}, HeldFiles(spec.GetRecorded())...)
	for _, l := range spec.GetLoras() {
		if !l.GetBrought() {
			ids = append(ids, l.GetId())
		}
	}
	return slices.DeleteFunc(slices.Compact(ids), func(id string) bool { return st.Models[id].Value == nil })
}
