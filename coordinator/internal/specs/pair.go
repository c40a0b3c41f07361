// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package specs

import (
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/coordinator/internal/modelfiles"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/naming"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// PairByFileName returns the ids of the pair that a model belongs to by its file name, or empty ids.
func PairByFileName(all []naming.Model, record func(id string) *pb.ModelRecord, id string) (first, second string) {
	e := Experts(record(id))
	if e == nil {
		return "", ""
	}
	names := func(m naming.Model) (out []string) {
		for _, path := range append([]string{m.Name}, m.Paths...) {
			out = append(out, naming.Base(path))
		}
		return out
	}
	own := all[slices.IndexFunc(all, func(m naming.Model) bool { return m.ID == id })]
	for _, name := range names(own) {
		for _, m := range all {
			like := record(m.ID).GetArchitecture() == record(id).GetArchitecture() && maps.Equal(record(m.ID).GetHyperParameters(), record(id).GetHyperParameters())
			if m.ID == id || !like || len(m.Paths) == 0 || !slices.ContainsFunc(names(m), func(n string) bool { return strings.ToLower(n) == e.Other(name) }) {
				continue
			}
			if e.ForFile(name) == 0 {
				return id, m.ID
			}
			return m.ID, id
		}
	}
	return "", ""
}

// Experts returns the roles of the pair that a model belongs to, or nil for a model that
// works alone.
func Experts(r *pb.ModelRecord) *arch.Experts {
	p, err := Params(r)
	if err != nil {
		return nil
	}
	return p.Traits().Experts
}

// RoleByFileName returns the index of a model in its pair according to its file names, or -1 if
// they do not show it.
func RoleByFileName(st *store.State, e *arch.Experts, id string) int {
	for _, m := range modelfiles.List(st) {
		for _, path := range append([]string{m.Name}, m.Paths...) {
			if i := e.ForFile(path); m.ID == id && i >= 0 {
				return i
			}
		}
	}
	return -1
}

// LoRAsOfModel returns the LoRAs for one model of a pair. A suffix such as "@high"
// decides and is removed. Without one the file's name decides.
func LoRAsOfModel(all []*pb.LoRA, e *arch.Experts, model int) (out []*pb.LoRA) {
	names := make([]string, len(all))
	for i, l := range all {
		names[i], _ = arch.CutExpert(l.GetName())
	}
	for _, l := range all {
		name, suffix := arch.CutExpert(l.GetName())
		meant := slices.Index(e.Words[:], strings.TrimPrefix(suffix, "@"))
		if suffix == "" {
			meant = e.ForLoRA(name, names)
		}
		if meant < 0 || meant == model {
			l = proto.CloneOf(l)
			l.Name, out = name, append(out, l)
		}
	}
	return out
}

// HasSameLoRAs reports whether a stored spec has the operator's LoRAs of a new one,
// with their modes and strengths. A nil spec has none.
func HasSameLoRAs(stored, spec *pb.DeploymentSpec) bool {
	operators := slices.DeleteFunc(slices.Clone(stored.GetLoras()), (*pb.LoRA).GetBrought)
	return slices.EqualFunc(operators, spec.GetLoras(), func(a, b *pb.LoRA) bool {
		return a.GetId() == b.GetId() && a.GetMode() == b.GetMode() && a.GetStrength() == b.GetStrength()
	})
}
