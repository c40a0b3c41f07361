// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"cmp"
	"context"
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/coordinator/internal/blocktables"
	"github.com/distorch/distorch/coordinator/internal/modelfiles"
	"github.com/distorch/distorch/coordinator/internal/specs"
	"github.com/distorch/distorch/model/recording"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// Recordings are a client's recorded graphs.
type Recordings struct {
	Graphs []*recording.Graph
	Blobs  map[string]string // paths of the uploaded files that the graphs read, by SHA-256
}

// recordSpec implements [Coordinator.RecordSpec].
func (ac *acquirer) recordSpec(ctx context.Context, spec *pb.DeploymentSpec, r Recordings) (*pb.DeploymentSpec, error) {
	st, err := ac.reader.read(ctx)
	if err != nil {
		return nil, err
	}
	spec = proto.CloneOf(spec)
	if err := checkRecorded(spec); err != nil {
		return nil, toStatus(err)
	}
	headers, err := ac.readHeaders(ctx, st, r)
	if err != nil {
		return nil, toStatus(err)
	}
	table, err := headers.Roomy(spec.Recorded.Part, r.Graphs)
	if err != nil {
		return nil, toStatus(&InvalidError{err})
	}
	return blocktables.WithTable(spec, table), nil
}

// checkRecorded validates and completes a recorded spec.
func checkRecorded(spec *pb.DeploymentSpec) error {
	if err := cmp.Or(checkSpec(spec), blocktables.CompleteSpec(spec)); err != nil {
		return &InvalidError{err}
	}
	return nil
}

// readHeaders returns the headers of the graphs' files. That takes milliseconds even if they are cached.
func (ac *acquirer) readHeaders(ctx context.Context, st *store.State, r Recordings) (blocktables.Headers, error) {
	held, uploaded := blocktables.Files(r.Graphs)
	headers, err := blocktables.ReadHeaders(ctx, held, func(ctx context.Context, id string) (*pb.FileHeaderResponse, error) {
		return ac.headers.header(ctx, st, id)
	})
	if err != nil {
		return nil, err
	}
	if err := headers.AddUploads(uploaded, r.Blobs); err != nil {
		return nil, &InvalidError{err}
	}
	return headers, nil
}

// completeRecorded validates a spec with a block table, and fills in its defaults.
func (pr *proposer) completeRecorded(st *store.State, spec *pb.DeploymentSpec) error {
	if err := pr.tables.Resolve(spec, st.Specs[spec.GetName()].Value, modelfiles.Names(st)); err != nil {
		return &InvalidError{err}
	}
	spec.Objective = specs.Objective(st.Models[spec.Model].Value, spec)
	return nil
}

// acquireRecorded is Acquire for recorded graphs.
func (ac *acquirer) acquireRecorded(ctx context.Context, st *store.State, req AcquireRequest) (string, error) {
	if err := identity.ValidName(req.Spec.Name); err != nil {
		return "", invalid("deployment: %w", err)
	}
	a := &acquisition{AcquireRequest: req, want: operatorSpec(st, req.Spec)}
	a.Version = "" // graphs name their files by id
	err := checkRecorded(a.want)
	if err != nil {
		return "", err
	}
	held, _ := blocktables.Files(req.Recordings.Graphs)
	for _, id := range held { // fills the cache, so that no node is asked under the lock
		if _, err := ac.headers.header(ctx, st, id); err != nil {
			return "", err
		}
	}
	ac.hashChangedFiles(ctx, st, held...)

	req.Lock.Lock()
	defer req.Lock.Unlock()
	if a.st, err = ac.reader.read(ctx); err != nil {
		return "", err
	}
	for _, id := range held {
		if err := ac.indexer.Index(a.st).CheckNamedCopies(id, req.File); err != nil {
			return "", err
		}
	}
	candidates := a.recordedWithSettings()
	for _, s := range candidates {
		fit, err := ac.tables.Get(s.Recorded).Fit(s.Recorded.Part, req.Recordings.Graphs)
		if err != nil {
			return "", &InvalidError{err}
		}
		if fit == blocktables.Unplaced || s.GetWorkload().GetInFlight() < a.want.Workload.InFlight || ac.indexer.Index(a.st).Originals.HasStaleWeights(ac.statuses.statusOf(a.st, s.Name)) {
			continue
		}
		if p := a.st.Plans[s.Name].Value; fit == blocktables.Oversized && !isFullyResident(p) || p.GetInfeasible() != "" && p.GetEviction() == nil {
			return s.Name, ac.shrinkRecorded(ctx, a, s)
		}
		// A switch only gains speed, so it does not wait for other runs.
		if other := ac.regrouped(ctx, a, s); other != nil && a.Enter([]string{s.Name}, true) == nil {
			return s.Name, ac.deployer.writeResized(ctx, a.st, sized{spec: other})
		}
		return s.Name, a.Enter([]string{s.Name}, false)
	}
	return ac.placeRecorded(ctx, a, candidates)
}

// recordedWithSettings returns the clients' deployments of the wanted part and settings. That of the
// wanted name is first.
func (a *acquisition) recordedWithSettings() (out []*pb.DeploymentSpec) {
	for _, name := range append([]string{a.want.Name}, slices.Sorted(maps.Keys(a.st.Specs))...) {
		s := a.st.Specs[name].Value
		if s.GetClient() == "" || s.GetRecorded().GetPart() != a.want.Recorded.Part || slices.Contains(out, s) {
			continue
		}
		want := proto.CloneOf(a.want)
		want.Model, want.Dtype = s.Model, cmp.Or(want.Dtype, s.Dtype)
		if proto.Equal(a.settings(s), a.settings(want)) {
			out = append(out, s)
		}
	}
	return out
}

// placeRecorded changes the candidate with the same model so that it admits the graphs, or else creates
// a deployment. It returns the name. A changed one keeps its id, so that agents keep its unchanged blocks.
func (ac *acquirer) placeRecorded(ctx context.Context, a *acquisition, candidates []*pb.DeploymentSpec) (string, error) {
	headers, err := ac.readHeaders(ctx, a.st, a.Recordings)
	if err != nil {
		return "", err
	}
	table, err := headers.Roomy(a.want.Recorded.Part, a.Recordings.Graphs)
	if err != nil {
		return "", &InvalidError{err}
	}
	i := slices.IndexFunc(candidates, func(s *pb.DeploymentSpec) bool {
		// One file may hold two models of a part, such as the video and audio VAEs of LTX-2.
		return s.Model == blocktables.MainFile(table) && (s.Name == a.want.Name || table.SharesWeights(ac.tables.Get(s.Recorded).Table))
	})
	if i >= 0 {
		shared := candidates[i]
		a.share(shared)
		table = table.Cover(ac.tables.Get(shared.Recorded).Table)
	}
	name := a.want.Name
	if err := a.Enter(nonEmpty(name, a.st.Specs[name].Value.GetSecond()), true); err != nil {
		return "", err
	}
	best, err := ac.proposeTable(ctx, a, headers, table)
	if err = cmp.Or(err, best.refusal(name)); err != nil {
		return "", err
	}
	if best.proposals[0].Plan.IsGrouped() {
		best.spec = cmp.Or(ac.regrouped(ctx, a, best.spec), best.spec)
	}
	if i >= 0 {
		return name, ac.deployer.writeResized(ctx, a.st, best)
	}
	_, err = ac.deployer.deploy(ctx, &pb.DeployRequest{Spec: best.spec})
	return name, err
}

// share makes the wanted spec the next generation of a deployment.
func (a *acquisition) share(s *pb.DeploymentSpec) {
	a.want.Name, a.want.Client, a.want.PrefersReplicas = s.Name, s.Client, s.PrefersReplicas
	a.want.Workload.InFlight = max(a.want.Workload.InFlight, s.GetWorkload().GetInFlight())
}

// shrinkRecorded replaces a table that admits the graphs by a smaller one, if that has a better plan.
func (ac *acquirer) shrinkRecorded(ctx context.Context, a *acquisition, s *pb.DeploymentSpec) error {
	headers, err := ac.readHeaders(ctx, a.st, a.Recordings)
	if err != nil {
		return err
	}
	a.share(s)
	table, err := headers.Roomy(s.Recorded.Part, a.Recordings.Graphs)
	if err != nil {
		return &InvalidError{err}
	}
	best, err := ac.proposeTable(ctx, a, headers, table)
	now, nowErr := ac.proposer.proposeWorkload(ctx, a.st, s, s.Workload)
	if err = cmp.Or(err, nowErr); err != nil {
		return err
	}
	if now.isWorseThan(best) && best.refusal(s.Name) == nil {
		if err = a.Enter([]string{s.Name}, true); err == nil {
			return ac.deployer.writeResized(ctx, a.st, best)
		}
	}
	if refusal := now.refusal(s.Name); refusal != nil {
		return cmp.Or(err, refusal)
	}
	return a.Enter([]string{s.Name}, false) // shrinking would only gain speed, so it does not wait for other runs
}

// proposeTable plans a table with headroom, or one for exactly the wanted graphs if that plan is better.
func (ac *acquirer) proposeTable(ctx context.Context, a *acquisition, headers blocktables.Headers, roomy *recording.Table) (sized, error) {
	propose := func(t *recording.Table) (sized, error) {
		ac.tables.Offer(t)
		spec := blocktables.WithTable(a.want, t)
		if a.Spec.GetWorkload().GetInFlight() == 0 {
			blocktables.SetDefaultInFlight(spec, t)
		}
		return ac.proposer.proposeWorkload(ctx, a.st, spec, spec.Workload)
	}
	best, err := propose(roomy)
	if err != nil || slices.Equal(countSlowdowns(best.proposals), []int{0, 0, 0, 1}) { // one stage that has all blocks
		return best, err
	}
	table, err := headers.Tight(a.want.Recorded.Part, a.Recordings.Graphs)
	if err != nil {
		return best, &InvalidError{err}
	}
	tight, err := propose(table)
	if err != nil || best.isWorseThan(tight) || best.proposals[0].Err != nil {
		return tight, err
	}
	return best, nil
}
