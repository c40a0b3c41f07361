// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/internal/fileversion"
	"github.com/distorch/distorch/model/naming"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// originals indexes the files in the nodes' model folders. They decide what a name means. A copy
// in a node's file cache only follows them.
type originals struct {
	byModel map[string][]*pb.HolderRecord
	byName  map[string][]naming.Model // by file name without folders, one path each
}

func indexOriginals(st *store.State) originals {
	o := originals{map[string][]*pb.HolderRecord{}, map[string][]naming.Model{}}
	for of, e := range st.Holders {
		if e.Value.GetCached() {
			continue
		}
		o.byModel[of.Of] = append(o.byModel[of.Of], e.Value)
		for _, path := range paths(st, e.Value) {
			o.byName[naming.Base(path)] = append(o.byName[naming.Base(path)], naming.Model{ID: of.Of, Paths: []string{path}})
		}
	}
	return o
}

// successor returns the id of the model that has taken the name of a model without originals.
// returns "" if the model has an original, or if the name means no file or several.
func (o originals) successor(id, name string) (next string) {
	if len(o.byModel[id]) > 0 {
		return ""
	}
	for _, m := range o.byName[naming.Base(name)] {
		switch {
		case naming.Match(m.Paths[0], name) < naming.Match(naming.Base(name), naming.Base(name)): // in other folders
		case next != "" && next != m.ID:
			return ""
		default:
			next = m.ID
		}
	}
	return next
}

// isRenamed reports whether h is a cached copy whose name now means another model.
func (o originals) isRenamed(h *pb.HolderRecord) bool {
	return h.GetCached() && o.successor(h.GetModel(), naming.Base(h.GetPath())) != ""
}

// isOutdated reports whether h is a cached copy whose original has the same id and other bytes now.
func (o originals) isOutdated(h *pb.HolderRecord) bool {
	all := o.byModel[h.GetModel()]
	mayMatch := func(x *pb.HolderRecord) bool {
		return x.GetContent() == "" || x.GetContent() == h.GetContent() || len(x.GetOthers()) > 0
	}
	return h.GetCached() && h.GetContent() != "" && len(all) > 0 && !slices.ContainsFunc(all, mayMatch)
}

// version returns the version that models have on disk.
func (o originals) version(models ...string) fileversion.Version {
	var all []fileversion.File
	for _, id := range models {
		for _, h := range o.byModel[id] {
			f := fileversion.File{Model: id, Node: h.GetNode(), Stamp: h.GetFile()}
			if h.GetVerified() {
				f.Hash = h.GetSums()
			}
			all = append(all, f)
		}
	}
	return fileversion.New(models, all)
}

// loadedVersion returns the version of the model that the nodes of a deployment's plan have loaded.
func loadedVersion(d *pb.DeploymentStatus) fileversion.Version {
	model := cmp.Or(d.GetPlan().GetModel(), d.GetSpec().GetModel())
	var all []fileversion.File
	for _, o := range d.GetObserved() {
		if o.GetState() == pb.Observed_READY && o.GetDeploymentId() == d.GetPlan().GetDeploymentId() && o.GetEpoch() == d.GetPlan().GetEpoch() {
			all = append(all, fileversion.File{Model: model, Node: o.GetNode(), Stamp: o.GetLoadedFile(), Hash: o.GetLoadedSums()})
		}
	}
	return fileversion.New([]string{model}, all)
}

// hasStaleWeights reports whether a deployment's file was changed, keeping its id, after it was loaded.
func (o originals) hasStaleWeights(d *pb.DeploymentStatus) bool {
	id := d.GetSpec().GetModel()
	return d.GetPlan().GetModel() == id && loadedVersion(d).Differs(o.version(id))
}

// addReplacements records in d which of its files were replaced, and adds the fix to its message.
func (o originals) addReplacements(st *store.State, d *pb.DeploymentStatus) {
	found, names := map[string]string{}, []string(nil)
	add := func(id, name, next string) {
		if next != "" {
			found[id], names = next, append(names, name)
		}
	}
	for _, spec := range []*pb.DeploymentSpec{d.Spec, st.Specs[d.Spec.GetSecond()].Value} {
		add(spec.GetModel(), spec.GetModelName(), o.successor(spec.GetModel(), spec.GetModelName()))
		for _, l := range spec.GetLoras() {
			add(l.GetId(), l.GetName(), o.successor(l.GetId(), l.GetName()))
		}
	}
	if o.hasStaleWeights(d) {
		add(d.Spec.GetModel(), d.Spec.GetModelName(), d.Spec.GetModel())
	}
	if len(found) == 0 {
		return
	}
	fix := "the next prompt loads the new file"
	if d.Spec.GetClient() == "" {
		fix = fmt.Sprintf("`distorch deploy %s --again` loads the new file", cmp.Or(d.Spec.GetFirst(), d.Spec.GetName()))
	}
	text := fmt.Sprintf("the file %s was replaced after it was deployed: %s", strings.Join(names, " and "), fix)
	if d.Ready {
		d.Message += ", with the old weights; " + text
	} else {
		d.Message = text + "; " + d.Message
	}
	d.Replacements = found
}

// ModelCheck is the result of CheckModel.
type ModelCheck struct {
	ID      string // of the model that the name means now
	Version string // of its files, and of those of the other model of a pair
	Changed bool   // the weights differ from those of the version that was given
	Warning string // names copies of the file that differ; empty: there are none
}

// CheckModel has the nodes scan their folders, and returns which weights a name means now. since
// is the version of an earlier result, or empty. Errors are gRPC's.
func (c *Coordinator) CheckModel(ctx context.Context, name, since string) (ModelCheck, error) {
	before, err := fileversion.Parse(since)
	if err != nil {
		return ModelCheck{}, toStatus(&InvalidError{err})
	}
	all, err := c.ListModels(ctx, &pb.ListModelsRequest{Look: true, LookFor: name})
	if err != nil {
		return ModelCheck{}, err
	}
	id, err := FindModel(all.Models, all.Unused, name)
	if err != nil {
		return ModelCheck{}, err
	}
	st, err := c.read(ctx)
	if err != nil {
		return ModelCheck{}, err
	}
	files := c.files.compare(st)
	if why, _ := describe(all.Unused, name); why != "" && len(files.originals.byModel[id]) == 0 {
		// The name still resolves to the file that is being overwritten.
		return ModelCheck{}, status.Errorf(codes.FailedPrecondition, "model %s cannot be used: %s", name, why)
	}
	models := []string{id}
	if first, second := Pair(all.Models, id); first != "" {
		models = []string{first, second}
	}
	now := files.originals.version(models...)
	return ModelCheck{ID: id, Version: now.String(), Changed: before.Differs(now), Warning: difference(name, files.copies(id))}, nil
}

// checkNamedCopies returns an error if plans would not use the content that most files of a name
// have. Files that differ only in bytes that the id does not sample count as copies of one model,
// and plans use one of their contents.
func (c *comparison) checkNamedCopies(id, name string) error {
	var odd, used int
	var files []string
	for _, file := range c.copies(id) {
		if c.st.Holders[store.NodeOf{Of: id, Node: file.NodeId}].Value.GetCached() {
			continue
		}
		files = append(files, file.Path+" on "+file.Node)
		switch {
		case !slices.ContainsFunc(file.Paths, func(path string) bool { return naming.Match(path, name) > 0 }):
		case file.Odd:
			odd++
		case file.Content != "":
			used++
		}
	}
	if odd == 0 || odd < used {
		return nil
	}
	return status.Errorf(codes.FailedPrecondition, "%s have the same header and differ in a few weights, so the cluster cannot tell which is %s; "+
		"move the unwanted ones out of the model folders, or overwrite them", some(files), name)
}

// hashChangedFiles has nodes hash those originals of the models that may differ from a cached copy,
// from another file with the same id or from loaded weights. Without the hashes a plan could mix the old file and the new one.
func (c *Coordinator) hashChangedFiles(ctx context.Context, st *store.State, models ...string) {
	files := c.files.compare(st)
	var wg sync.WaitGroup
	defer wg.Wait()
	for _, id := range models {
		isStale := func(name string) bool {
			return st.Specs[name].Value.GetModel() == id && files.originals.hasStaleWeights(c.statusOf(st, name))
		}
		hasCachedCopy := len(files.holders[id]) > len(files.originals.byModel[id])
		for _, h := range files.originals.byModel[id] {
			n := st.Nodes[h.GetNode()].Value
			if n == nil || h.GetVerified() || h.GetProblem() != "" {
				continue
			}
			if !hasCachedCopy && len(h.GetPaths()) < 2 && !slices.ContainsFunc(slices.Collect(maps.Keys(st.Specs)), isStale) {
				continue
			}
			wg.Go(func() {
				err := c.agents.Hash(ctx, n.GetAddress(), n.GetId(), &pb.HashRequest{Model: id}, func(*pb.HashProgress) error { return nil })
				if err != nil && ctx.Err() == nil && !errors.Is(err, errUnconfigured) {
					c.log.Warn("cannot hash a changed model file", "node", n.GetName(), "path", h.GetPath(), "error", err)
				}
			})
		}
	}
}
