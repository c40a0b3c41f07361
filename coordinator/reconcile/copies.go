// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/placement"
)

// ReasonCopy rejects a node whose copy of a file differs from that of the plan's other nodes.
const ReasonCopy placement.ReasonKind = "copy"

// holderOf returns the record of a node's copy of a model or LoRA, or nil if the node has none.
func (w *reconciler) holderOf(file, node string) *Holder { return w.holders[[2]string{file, node}] }

// Common returns the content hash that plans use for each model and LoRA whose copies differ between nodes.
// Files without a known difference are left out.
func Common(s Snapshot) map[string]string {
	w := newReconciler(s)
	out := map[string]string{}
	for key := range w.holders {
		if _, done := out[key[0]]; !done {
			if c := w.majorityContent(key[0], &Spec{}); c != "" {
				out[key[0]] = c
			}
		}
	}
	return out
}

// majorityContent returns the content hash of a file that a deployment must use, or "" if no copies are known
// to differ. It chooses the content that most nodes have. Ties go to the content of the most running plans,
// then of the most files, then to the lowest hash. Pins and excludes limit the choice to the contents of the
// pinned or remaining nodes.
func (w *reconciler) majorityContent(file string, spec *Spec) string {
	nodes, files, allowed, pinned := map[string]int{}, map[string]int{}, map[string]bool{}, map[string]bool{}
	for i := range w.nodes {
		n := &w.nodes[i]
		h := w.holderOf(file, n.ID)
		if h == nil || h.Content == "" {
			continue
		}
		named := func(label string) bool { return label == n.ID || label == n.Name }
		files[h.Content] += max(0, h.Alike-1)
		for k, content := range append([]string{h.Content}, h.Others...) {
			files[content]++
			if slices.Contains(h.Others[:max(0, k-1)], content) {
				continue // a node counts once
			}
			nodes[content]++
			if !slices.ContainsFunc(spec.Excludes, named) {
				allowed[content] = true
			}
			if slices.ContainsFunc(spec.Pins, func(p Pin) bool { return named(p.Node) }) {
				pinned[content] = true
			}
		}
	}
	if len(nodes) < 2 {
		return ""
	}
	if len(pinned) > 0 {
		allowed = pinned
	}
	runs := map[string]int{}
	for _, p := range w.stored {
		if p.Model == file {
			runs[w.contentOf(p)]++
		}
	}
	best := ""
	for c := range nodes {
		if len(allowed) > 0 && !allowed[c] {
			continue
		}
		if best == "" || cmp.Or(
			cmp.Compare(nodes[c], nodes[best]), cmp.Compare(runs[c], runs[best]), cmp.Compare(files[c], files[best]), cmp.Compare(best, c),
		) > 0 {
			best = c
		}
	}
	return best
}

// file is a checkpoint or LoRA that a plan reads on each of its nodes.
type file struct {
	id, name string
	content  string // the hash that the plan requires; empty: any
}

// filesOf returns a deployment's files, each with the content that the plan's nodes must have.
func (w *reconciler) filesOf(spec *Spec) []file {
	var out []file
	for _, id := range spec.weightFiles() {
		out = append(out, file{id, w.fileName(id), w.majorityContent(id, spec)})
	}
	for _, l := range spec.LoRAs {
		if !l.Brought { // a client's upload is already identified by its digest
			out = append(out, file{l.ID, l.Name, w.majorityContent(l.ID, spec)})
		}
	}
	return out
}

// weightFiles returns the deployment's files without those of LoRAs. The model's own is first.
func (in *inputs) weightFiles() []file { return in.files[:len(in.spec.weightFiles())] }

// fileName returns the name of a file, or its id if it is unknown.
func (w *reconciler) fileName(id string) string {
	if m := w.model[id]; m != nil {
		return m.Name
	}
	return id
}

// copyMismatch returns why a node's files cannot be used together with those of the others, or "".
func (w *reconciler) copyMismatch(node string, files []file) string {
	for _, f := range files {
		h := w.holderOf(f.id, node)
		if f.content == "" || h == nil || h.Content == "" || h.hasContent(f.content) {
			continue
		}
		return fmt.Sprintf("its copy of %s differs from that of %s; `distorch models verify` says where", f.name, w.holderNames(f))
	}
	return ""
}

// holderNames names some of the nodes that have a file with a given content.
func (w *reconciler) holderNames(f file) string {
	const most = 3
	var names []string
	for i := range w.nodes {
		if h := w.holderOf(f.id, w.nodes[i].ID); h != nil && h.hasContent(f.content) {
			names = append(names, w.nodes[i].Name)
		}
	}
	slices.Sort(names)
	return plaintext.ListAnd(names, most)
}

// staleCopyCause returns why a plan's nodes have different copies of a file, or not the copy that the plan
// was made for. It returns the zero cause if the copies are in order.
func (w *reconciler) staleCopyCause(spec *Spec, p *Plan) cause {
	files := w.filesOf(spec)
	for _, s := range p.assignments() {
		if why := w.copyMismatch(s.Node, files); why != "" {
			return cause{class: event.CauseFiles, node: s.Name, text: "node " + s.Name + ": " + why}
		}
		for _, id := range spec.weightFiles() {
			if h, wanted := w.holderOf(id, s.Node), p.wantedContent(id); wanted != "" && h != nil && h.Content != "" && !h.hasContent(wanted) {
				return cause{class: event.CauseFiles, node: s.Name, text: "node " + s.Name + " has another content of " + w.fileName(id) + " than when it was placed"}
			}
		}
		for _, f := range files {
			if h := w.holderOf(f.id, s.Node); h != nil && len(h.Others) > 0 && p.wantedContent(f.id) == "" {
				return cause{class: event.CauseFiles, node: s.Name, text: "node " + s.Name + " has several files of " + f.name + ", which differ, and the plan names none"}
			}
		}
	}
	return cause{}
}

// wantedContent returns the content that a plan requires of one of its files.
func (p *Plan) wantedContent(file string) string {
	if p.Recorded != nil {
		if i := slices.IndexFunc(p.Recorded.Files, func(f RecordedFile) bool { return f.ID == file }); i >= 0 {
			return p.Recorded.Files[i].Content
		}
	}
	for i := range p.LoRAs {
		if p.LoRAs[i].ID == file {
			return p.LoRAs[i].Content
		}
	}
	return p.Content
}

// contentOf returns the content hash of the model that a plan reads. If the plan recorded none, it is the
// hash that its nodes have now, or "" if that is unknown or differs between them.
func (w *reconciler) contentOf(p *Plan) string { return cmp.Or(p.Content, w.commonContent(p, p.Model)) }

// plannedContent returns the content of a file that a new plan reads, or "" if it is not known.
func (w *reconciler) plannedContent(p *Plan, f file) string {
	content := cmp.Or(f.content, w.commonContent(p, f.id))
	if content == "" && w.isDownloaded(p, f.id) {
		return w.downloadedContent(f.id)
	}
	return content
}

// commonContent returns the content of a file on a plan's nodes, or "" if it is unknown or differs.
func (w *reconciler) commonContent(p *Plan, file string) (content string) {
	for _, s := range p.assignments() {
		h := w.holderOf(file, s.Node)
		if h == nil || h.Content == "" {
			continue
		}
		if content != "" && h.Content != content {
			return ""
		}
		content = h.Content
	}
	return content
}

// fileVersion returns Holder.File for a node's copy of a model, or "" if the node has none.
func (w *reconciler) fileVersion(model, node string) string {
	if h := w.holderOf(model, node); h != nil {
		return h.File
	}
	return ""
}
