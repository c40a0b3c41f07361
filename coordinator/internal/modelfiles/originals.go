// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/coordinator/internal/fileversion"
	"github.com/distorch/distorch/model/naming"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// Originals indexes the files in the nodes' model folders. They decide what a name means. A copy
// in a node's file cache only follows them.
type Originals struct {
	ByModel   map[string][]*pb.HolderRecord
	byName    map[string][]naming.Model // by file name without folders, one path each
	records   map[string]store.Entry[*pb.ModelRecord]
	histories map[string]store.Entry[*pb.FileNameHistory]
}

func indexOriginals(st *store.State) Originals {
	o := Originals{map[string][]*pb.HolderRecord{}, map[string][]naming.Model{}, st.Models, st.FileNames}
	for of, e := range st.Holders {
		if e.Value.GetCached() {
			continue
		}
		o.ByModel[of.Of] = append(o.ByModel[of.Of], e.Value)
		if isOpaque(st, of.Of) {
			continue
		}
		for _, path := range e.Value.GetPaths() {
			o.byName[naming.Base(path)] = append(o.byName[naming.Base(path)], naming.Model{ID: of.Of, Paths: []string{path}})
		}
	}
	return o
}

// Successor returns the id of the model that has taken the name of a model without originals. It
// returns "" if the model has an original, or if the name matches no file or several.
func (o Originals) Successor(id, name string) (next string) {
	if len(o.ByModel[id]) > 0 {
		return ""
	}
	for _, m := range o.byName[naming.Base(name)] {
		switch {
		case naming.Match(m.Paths[0], name) < naming.Match(naming.Base(name), naming.Base(name)): // in other folders
		case HasNoGraph(o.records[m.ID].Value) != HasNoGraph(o.records[id].Value): // such as a VAE of the same name
		case !o.mayReplace(m.ID, id, naming.Base(name)):
		case next != "" && next != m.ID:
			return ""
		default:
			next = m.ID
		}
	}
	return next
}

// isRenamed reports whether h is a cached copy whose name now means another model.
func (o Originals) isRenamed(h *pb.HolderRecord) bool {
	return h.GetCached() && o.Successor(h.GetModel(), naming.Base(h.GetPath())) != ""
}

// isOutdated reports whether h is a cached copy whose original has the same id and other bytes now.
func (o Originals) isOutdated(h *pb.HolderRecord) bool {
	all := o.ByModel[h.GetModel()]
	mayMatch := func(x *pb.HolderRecord) bool {
		return x.GetContent() == "" || x.GetContent() == h.GetContent() || len(x.GetOthers()) > 0
	}
	return h.GetCached() && h.GetContent() != "" && len(all) > 0 && !slices.ContainsFunc(all, mayMatch)
}

// Version returns the version that models have on disk.
func (o Originals) Version(models ...string) fileversion.Version {
	var all []fileversion.File
	for _, id := range models {
		for _, h := range o.ByModel[id] {
			f := fileversion.File{Model: id, Node: h.GetNode(), Stamp: h.GetFile()}
			if h.GetVerified() {
				f.Hash = h.GetSums()
			}
			all = append(all, f)
		}
	}
	return fileversion.New(models, all)
}

// LoadedVersion returns the version of the model that the nodes of a deployment's plan have loaded.
func LoadedVersion(d *pb.DeploymentStatus) fileversion.Version {
	model := cmp.Or(d.GetPlan().GetModel(), d.GetSpec().GetModel())
	var all []fileversion.File
	for _, o := range d.GetObserved() {
		if o.GetState() == pb.Observed_READY && o.GetDeploymentId() == d.GetPlan().GetDeploymentId() && o.GetEpoch() == d.GetPlan().GetEpoch() {
			all = append(all, fileversion.File{Model: model, Node: o.GetNode(), Stamp: o.GetLoadedFile(), Hash: o.GetLoadedSums()})
		}
	}
	return fileversion.New([]string{model}, all)
}

// HasStaleWeights reports whether a deployment's file was changed, keeping its id, after it was loaded.
func (o Originals) HasStaleWeights(d *pb.DeploymentStatus) bool {
	id := d.GetSpec().GetModel()
	return d.GetPlan().GetModel() == id && LoadedVersion(d).Differs(o.Version(id))
}

// AddReplacements records in d which of its files were replaced, and adds the fix to its message.
func (o Originals) AddReplacements(st *store.State, d *pb.DeploymentStatus) {
	found, names := map[string]string{}, []string(nil)
	add := func(id, name, next string) {
		if next != "" {
			found[id], names = next, append(names, name)
		}
	}
	for _, spec := range []*pb.DeploymentSpec{d.Spec, st.Specs[d.Spec.GetSecond()].Value} {
		add(spec.GetModel(), spec.GetModelName(), o.Successor(spec.GetModel(), spec.GetModelName()))
		for _, l := range spec.GetLoras() {
			add(l.GetId(), l.GetName(), o.Successor(l.GetId(), l.GetName()))
		}
	}
	for _, id := range convert.HeldFiles(d.Spec.GetRecorded()) {
		if name := st.Models[id].Value.GetName(); id != d.Spec.GetModel() {
			add(id, name, o.Successor(id, name))
		}
	}
	if o.HasStaleWeights(d) {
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

// CheckNamedCopies returns an error if plans would not use the content that most files of a name
// have. Files that differ only in bytes that the id does not sample count as copies of one model,
// and plans use one of their contents.
func (c *Index) CheckNamedCopies(id, name string) error {
	var odd, used int
	var files []string
	for _, file := range c.Copies(id) {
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
		"move the unwanted ones out of the model folders, or overwrite them", clusterstate.ListSome(files), name)
}

// IsHeld reports whether any node has a file of a model.
func IsHeld(st *store.State, id string) bool {
	for of := range st.Holders {
		if of.Of == id {
			return true
		}
	}
	return false
}

// IsOverwritten reports whether a model's file now holds another model, as during a copy, and no
// deployment uses the model.
func IsOverwritten(st *store.State, c *Index, id string) bool {
	if len(c.Holders[id]) > 0 {
		return false
	}
	for _, e := range st.Specs {
		if e.Value.GetModel() == id || slices.Contains(convert.HeldFiles(e.Value.GetRecorded()), id) || slices.ContainsFunc(e.Value.GetLoras(), func(l *pb.LoRA) bool { return l.GetId() == id }) {
			return false
		}
	}
	return c.heldNames[st.Models[id].Value.GetName()]
}

// List returns the cluster's models with the paths of their files.
func List(st *store.State) []naming.Model {
	held, originals := map[string][]string{}, indexOriginals(st)
	for of, e := range st.Holders {
		if !originals.isRenamed(e.Value) {
			held[of.Of] = append(held[of.Of], e.Value.GetPaths()...)
		}
	}
	out := make([]naming.Model, 0, len(st.Models))
	for id, e := range st.Models {
		if !e.Value.GetIsOpaque() {
			out = append(out, naming.Model{ID: id, Name: e.Value.GetName(), Paths: held[id]})
		}
	}
	return out
}

// Names returns the display names of the models, by id.
func Names(st *store.State) map[string]string {
	names := naming.Names(List(st))
	for id, name := range names {
		if name == "" {
			names[id] = id
		}
	}
	return names
}
