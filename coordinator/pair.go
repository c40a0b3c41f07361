// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/coordinator/internal/modelfiles"
	"github.com/distorch/distorch/coordinator/internal/specs"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/graph/wire"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// A deployment of a pair has two models of one family, of which one is used at a time.
// The second one has a spec and a plan of its own, under a name made of the first
// one's; both are written and removed together.

// completePair checks the second model that a spec asks for, and names its deployment.
func completePair(st *store.State, spec *pb.DeploymentSpec) error {
	if spec.GetWith() == "" {
		spec.Second = ""
		return nil
	}
	id, err := resolveSecondModel(st, spec)
	if err != nil {
		return err
	}
	spec.With = id
	experts, err := checkPair(st, spec.GetModel(), id)
	if err != nil {
		return err
	}
	stored := spec.GetSecond() != "" // its LoRAs are this model's already
	spec.Second = spec.GetName() + "." + experts.Words[1]
	if old := st.Specs[spec.Second].Value; spec.GetName() != "" && old != nil && old.GetFirst() != spec.GetName() {
		return invalid("the second model of %s would be deployment %s, which already exists; use another name", spec.GetName(), spec.Second)
	}
	if stored {
		return nil
	}
	spec.Loras = specs.LoRAsOfModel(spec.Loras, experts, 0)
	for i, l := range spec.Loras {
		if slices.ContainsFunc(spec.Loras[:i], func(other *pb.LoRA) bool { return other.GetId() == l.GetId() }) {
			return invalid("LoRA %s is named twice for the model for %s noise levels", l.GetName(), experts.Words[0])
		}
	}
	return nil
}

// errNoSecondFile may pass when the nodes have scanned their folders again.
var errNoSecondFile = errors.New("no node has a file")

// resolveSecondModel finds the second model of a pair: by its name or, if the spec gives only its
// role, by the file name of the first model.
func resolveSecondModel(st *store.State, spec *pb.DeploymentSpec) (string, error) {
	record := func(id string) *pb.ModelRecord { return st.Models[id].Value }
	e := specs.Experts(record(spec.GetModel()))
	if e == nil {
		return "", notAPair(st, spec.GetModel())
	}
	if !strings.EqualFold(spec.GetWith(), e.Words[1]) {
		return resolveModel(st, kindModel, spec.GetWith(), st.Specs[spec.GetName()].Value.GetWith())
	}
	first, second := specs.PairByFileName(modelfiles.List(st), record, spec.GetModel())
	if first != spec.GetModel() {
		return "", invalid("%w beside %s whose name differs only in that word: name the second model with --with", errNoSecondFile, modelfiles.Names(st)[spec.GetModel()])
	}
	return second, nil
}

// Pair finds by the names of their files the two models of a pair of which one is given;
// none where there is no other one.
func Pair(all []*pb.ModelStatus, id string) (first, second string) {
	records := map[string]*pb.ModelRecord{}
	for _, m := range all {
		records[m.GetRecord().GetId()] = m.GetRecord()
	}
	return specs.PairByFileName(wire.Named(all), func(id string) *pb.ModelRecord { return records[id] }, id)
}

// notAPair returns the error for a second model beside one that works alone.
func notAPair(st *store.State, model string) error {
	return invalid("model %s (%s) is not part of a pair: leave --with out", modelfiles.Names(st)[model], st.Models[model].Value.GetVariant())
}

// checkPair returns the roles of a pair of two models, or the reason why they form none.
func checkPair(st *store.State, first, second string) (*arch.Experts, error) {
	names := modelfiles.Names(st)
	a, b := st.Models[first].Value, st.Models[second].Value
	experts := specs.Experts(a)
	switch {
	case experts == nil:
		return nil, notAPair(st, first)
	case first == second:
		return nil, invalid("--model and --with are both %s; name the file for %s noise levels and that for %s ones", names[first], experts.Words[0], experts.Words[1])
	case a.GetArchitecture() != b.GetArchitecture():
		return nil, invalid("%s is %s and %s is %s: both models of a pair must be of one family", names[first], a.GetArchitecture(), names[second], b.GetArchitecture())
	}
	var differ []string
	for _, name := range slices.Sorted(maps.Keys(a.GetHyperParameters())) {
		if x, y := a.GetHyperParameters()[name], b.GetHyperParameters()[name]; x != y {
			differ = append(differ, fmt.Sprintf("%s %s and %s", name, x, y))
		}
	}
	if len(differ) > 0 {
		return nil, invalid("%s and %s are not a pair: they have %s", names[first], names[second], strings.Join(differ, ", "))
	}
	high, low := specs.RoleByFileName(st, experts, first), specs.RoleByFileName(st, experts, second)
	switch {
	case high == 1 && low != 1, low == 0 && high != 0:
		return nil, invalid("%s comes first and %s second, but by their names it is the other way round: use --model %[2]s --with %[1]s", names[first], names[second])
	case high == low && high >= 0:
		return nil, invalid("%s and %s are both for %s noise levels, by their names; a pair has one for %s and one for %s ones", names[first], names[second], experts.Words[high], experts.Words[0], experts.Words[1])
	}
	return experts, nil
}

// plannedNeighbour is a deployment that counts as written while another one is planned.
type plannedNeighbour struct {
	spec *pb.DeploymentSpec
	plan reconcile.Plan
}

// addTo replaces the deployment in a snapshot. A cache entry stays one, like the other model of its pair.
func (b plannedNeighbour) addTo(s *reconcile.Snapshot) {
	name := b.spec.GetName()
	spec := convert.SpecFromProto(name, b.spec)
	if i := slices.IndexFunc(s.Specs, func(x reconcile.Spec) bool { return x.Name == name }); i >= 0 {
		spec.Cache, spec.ComfyUI = s.Specs[i].Cache, s.Specs[i].ComfyUI
	}
	s.Specs = append(slices.DeleteFunc(s.Specs, func(x reconcile.Spec) bool { return x.Name == name }), spec)
	s.Plans = append(slices.DeleteFunc(s.Plans, func(x reconcile.Plan) bool { return x.Deployment == name }), b.plan)
}

// proposeSecond plans the second model of a pair beside the first. It returns nil if there is none.
// The spec asked has the LoRAs of both models.
func (pr *proposer) proposeSecond(ctx context.Context, asked, first *pb.DeploymentSpec, p *reconcile.Proposal) (*pb.DeploymentSpec, *reconcile.Proposal, error) {
	if first.GetSecond() == "" {
		return nil, nil, nil
	}
	// Placing the first model may have made the nodes find the files, so the caller's
	// state may lack them.
	st, err := pr.reader.read(ctx)
	if err != nil {
		return nil, nil, err
	}
	experts, err := checkPair(st, first.GetModel(), first.GetWith())
	if err != nil {
		return nil, nil, err
	}
	both := proto.CloneOf(asked)
	both.Name = first.GetSecond()
	if err := completeLoRAs(st, both); err != nil {
		return nil, nil, err
	}
	in := proto.CloneOf(first)
	in.Name, in.Model, in.ModelName, in.With, in.Second = first.GetSecond(), first.GetWith(), "", "", ""
	in.First = cmp.Or(first.GetName(), "plan") // of a plan that is only asked for
	in.Loras = specs.LoRAsOfModel(both.Loras, experts, 1)
	return pr.proposeWithScan(ctx, st, in, plannedNeighbour{first, p.Plan})
}

// pairWrites returns the writes of a spec and of its second model, with new ids and generations. A
// second model that is no longer requested is deleted.
func pairWrites(st *store.State, spec, second *pb.DeploymentSpec) (out []store.Write[*pb.DeploymentSpec], err error) {
	before := st.Specs[spec.GetName()].Value.GetSecond()
	for _, s := range []*pb.DeploymentSpec{spec, second} {
		if s == nil {
			continue
		}
		var id [16]byte
		if _, err := rand.Read(id[:]); err != nil {
			return nil, fmt.Errorf("generate a deployment id: %w", err)
		}
		old := st.Specs[s.GetName()]
		s.Generation, s.Id, s.Client = old.Value.GetGeneration()+1, hex.EncodeToString(id[:]), spec.GetClient()
		out = append(out, store.Write[*pb.DeploymentSpec]{Key: store.SpecKey(s.GetName()), Value: s, Revision: old.Revision})
	}
	if old := st.Specs[before]; before != second.GetName() && old.Value.GetFirst() == spec.GetName() {
		out = append(out, store.Write[*pb.DeploymentSpec]{Key: store.SpecKey(before), Revision: old.Revision})
	}
	return out, nil
}

// withSwitchTime returns a deployment's plan with the time to switch to its model from the other
// model of its pair.
func withSwitchTime(st *store.State, d *pb.DeploymentStatus) *pb.Plan {
	other := st.Plans[cmp.Or(d.Spec.GetSecond(), d.Spec.GetFirst())].Value
	if d.Plan.GetForecast() == nil || other == nil {
		return d.Plan
	}
	a, b := convert.PlanFromProto(d.Plan.GetDeployment(), d.Plan), convert.PlanFromProto(other.GetDeployment(), other)
	out := proto.CloneOf(d.Plan)
	out.Forecast.SwitchSeconds = reconcile.Switch(&a, &b)
	return out
}

// secondModelError returns the error for a change to only one model of a pair.
func secondModelError(name, first string) error {
	return invalid("deployment %s is the second model of %s: change or remove that deployment instead", name, first)
}
