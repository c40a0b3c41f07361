// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"cmp"
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/internal/kernels"
)

// demand is a prompt whose graph is read when it is needed.
type demand struct {
	*comfy.Prompt
	graph *graph // empty if it cannot be read
	views map[*worker]*view
	node  string // the one node of the graph that is asked about; empty: all nodes
}

// parsed returns the graph, and parses it at the first call.
func (d *demand) parsed() *graph {
	if d.graph == nil {
		g, err := parseGraph(d.Graph)
		if err != nil {
			g = graph{}
		}
		d.graph, d.views = &g, map[*worker]*view{}
	}
	return d.graph
}

func (d *demand) view(p *Pool, w *worker) *view {
	if g := d.parsed(); d.views[w] == nil {
		d.views[w] = p.view(w, *g)
	}
	return d.views[w]
}

// replacing is how loaders are replaced: at first as they say, then by what came of it.
type replacing int

const (
	asSaid   replacing = iota
	unplaced           // without what they say of the placement
	none               // not at all
)

// after is the error of an earlier attempt that this one answers.
func (how replacing) after() error {
	if how == none {
		return errRefused
	}
	return errUnplaced
}

// place is where a loader's model runs.
type place struct {
	own    bool    // the worker has the file, and the class or that which it is made of
	class  string  // of the two, as which it loads it
	ours   string  // a loader of recorded models that replaces the whole node; empty: the diffusion model's loader
	inputs *object // of our loader in its place; nil: it is not replaced
	said   bool    // they have what the loader says of the placement
	why    string  // it is not, though the cluster has the model
}

// isLoader reports whether nodes of a class can be replaced.
func isLoader(class string) bool {
	_, isModel := loaderOf(class)
	_, isPart := partLoaderOf(class)
	return isModel || isPart
}

// placed decides where the models of a loader run. The lock is held.
func (p *Pool) placed(v *view, id string) place {
	class := v.graph.nodes[id].class
	l, isPart := partLoaderOf(class)
	if _, isModel := loaderOf(class); !isModel {
		return p.placePart(v, id, l)
	}
	model := p.placeModel(v, id)
	if isPart && (model.inputs == nil || v.usesParts(id)) {
		if all := p.placePart(v, id, l); all.inputs != nil {
			return all
		}
	}
	return model
}

// placeModel decides where the diffusion model of a loader runs. The lock is held.
func (p *Pool) placeModel(v *view, id string) (out place) {
	w, n := v.worker, v.graph.nodes[id]
	l, _ := loaderOf(n.class)
	value := n.inputs.Text(l.input)
	file := "" // of the worker's
	for _, class := range []string{n.class, l.base} {
		if c, there := w.classes[class]; there {
			in := c.inputs[l.input]
			listed := false
			if file, listed = in.spelt(value); listed {
				file = l.folder() + "/" + file
			}
			out.class, out.own = class, listed || in.options == nil
			break
		}
	}
	model, ok := p.resolveModel(w, l, value)
	if !ok || v.how == none {
		return out
	}
	if v.how == unplaced {
		l.kind = ""
	}
	inputs, said := p.loaderInputs(v.ours, model, l, n.inputs)
	if inputs == nil {
		return out
	}
	if class := v.refused(id); class != "" {
		out.why = fmt.Sprintf("the cluster has it, but %s %s, which only a worker with the file does: remove that node, or copy the file to a worker", class, refusalOf(class))
		return out
	}
	if !out.own && v.usesParts(id) {
		out.why = "the cluster runs its MODEL, and CLIP and VAE need the file on a worker"
		return out
	}
	if file != "" && v.ours.compares {
		inputs.Set(insteadInput, quote(file))
	}
	out.inputs, out.said = inputs, said
	return out
}

// replaced is the prompt with our loader in the place of those whose model the
// cluster has. A loader that gives CLIP or VAE as well stays for those, and the
// MODEL comes from a node beside it. Files are spelt as the worker lists them.
func (p *Pool) replaced(w *worker, g graph, how replacing) (graph, aliases) {
	p.mu.Lock()
	defer p.mu.Unlock()
	out, v := g.copied(), p.view(w, g)
	v.how = how
	a := aliases{added: map[string]string{}, classes: map[string]string{}, own: true}
	beside := map[string]string{} // by the loader that stays for CLIP and VAE
	for _, id := range g.ids {
		n := g.nodes[id]
		if !isLoader(n.class) {
			w.spell(out.nodes[id])
			continue
		}
		at, slots := p.placed(v, id), v.slots(id)
		ours := node{class: cmp.Or(at.ours, p.cfg.Loader), inputs: at.inputs}
		if at.inputs != nil {
			a.classes[id] = n.class
			a.ours, a.own, a.said = true, a.own && at.own, a.said || at.said
			if at.ours != "" || !v.usesParts(id) {
				ours.rest = n.rest
				out.nodes[id] = ours
				continue
			}
		}
		if at.own && at.class != n.class {
			a.classes[id] = n.class
			out.nodes[id] = w.plain(n, at.class)
		}
		w.spell(out.nodes[id])
		if at.inputs != nil && slices.Contains(slots, 0) {
			name := id + "_distorch"
			for _, taken := out.nodes[name]; taken; _, taken = out.nodes[name] {
				name += "_"
			}
			out.ids = append(out.ids, name)
			out.nodes[name] = ours
			a.added[name], beside[id] = id, name
		}
	}
	out.relink(beside)
	return out, a
}

// plain is a loader as the class that it is made of, which has fewer inputs.
func (w *worker) plain(n node, class string) node {
	known := w.classes[class].inputs
	n.class = class
	n.inputs = n.inputs.Filter(func(name string) bool { _, ok := known[name]; return ok })
	return n
}

// relink makes what took slot 0 of a node take it from the one beside it.
func (g graph) relink(beside map[string]string) {
	if len(beside) == 0 {
		return
	}
	for _, n := range g.nodes {
		for _, m := range n.inputs.Members() {
			if source, slot, ok := link(m.Value); ok && slot == 0 && beside[source] != "" {
				n.inputs.Set(m.Name, json.RawMessage("["+string(quote(beside[source]))+",0]"))
			}
		}
	}
}

// spelt is the option that a value is, whichever way its slashes lean.
func (in input) spelt(value string) (string, bool) {
	if in.options["s"+value] {
		return value, true
	}
	if !strings.ContainsAny(value, `/\`) {
		return "", false
	}
	for _, other := range []string{slashed(value), strings.ReplaceAll(value, "/", `\`)} {
		if in.options["s"+other] {
			return other, true
		}
	}
	return "", false
}

// spell writes the choices of a node as the worker lists them.
func (w *worker) spell(n node) {
	c := w.classes[n.class]
	for _, m := range n.inputs.Members() {
		value, ok := asText(m.Value)
		if !ok || !strings.ContainsAny(value, `/\`) {
			continue
		}
		if other, ok := c.inputs[m.Name].spelt(value); ok && other != value {
			n.inputs.Set(m.Name, quote(other))
		}
	}
}

// Inputs of our loader that are not left at their defaults.
const (
	modelInput      = "model" // a model's or a deployment's name
	virtualInput    = "virtual_vram_gb"
	allocationInput = "allocation"
	precisionInput  = "precision"
	kernelsInput    = "kernels"
	insteadInput    = "instead_of" // a file of the worker: another content is refused
)

// ourLoader is our loader as a worker's version of it describes it.
type ourLoader struct {
	inputs       object   // at their defaults
	models       []string // that it lists
	hasPrecision bool     // it has the inputs precision and kernels, which earlier releases lack
	compares     bool     // the model's content with a file's
}

// ourLoader is nil where the worker has none.
func (p *Pool) ourLoader(w *worker) *ourLoader {
	c, ok := w.classes[p.cfg.Loader]
	if !ok {
		return nil
	}
	info, _ := asObject(c.raw)
	out := &ourLoader{}
	_, out.hasPrecision = c.inputs[precisionInput]
	raw, _ := info.Get("input")
	groups, _ := asObject(raw)
	raw, _ = groups.Get("hidden")
	hidden, _ := asObject(raw)
	_, out.compares = hidden.Get(insteadInput)
	eachInput(info, func(group, name string, spec json.RawMessage) json.RawMessage {
		choices, options := choicesOf(spec)
		switch value, ok := options.Get("default"); {
		case name == modelInput:
			out.inputs.Set(name, nil)
			for _, c := range choices {
				s, _ := asText(c)
				out.models = append(out.models, s)
			}
		case group != "required":
		case ok:
			out.inputs.Set(name, value)
		case len(choices) > 0:
			out.inputs.Set(name, choices[0])
		}
		return spec
	})
	return out
}

// loaderInputs are the inputs of our loader for a model, with what the client's loader
// says of the placement: a deployment has its own. They are nil for a worker whose
// loader lists neither the model nor its deployment: it is connected to another
// cluster, or none.
func (p *Pool) loaderInputs(ours *ourLoader, model offered, l loader, given *object) (out *object, said bool) {
	if ours == nil {
		return nil, false
	}
	chosen, deployed := p.choose(ours.models, model)
	if chosen == "" {
		return nil, false
	}
	if name := given.Text(l.input); model.mayMeanUnlisted(name) {
		chosen, deployed = name, false // The loader has the nodes search all their files for it.
	}
	allocation, virtual := "", 0.0
	if !deployed {
		allocation, virtual = l.settings(given)
	}
	out = ours.inputs.Clone()
	for _, m := range out.Members() {
		switch {
		case m.Name == modelInput:
			out.Set(m.Name, quote(chosen))
		case m.Name == virtualInput && virtual > 0:
			out.Set(m.Name, quoted(virtual))
		case m.Name == allocationInput && allocation != "":
			out.Set(m.Name, quote(allocation))
		}
	}
	if ours.hasPrecision && !deployed {
		out = out.Merge(p.precisionInputs(given)...)
	}
	return out, allocation != "" || virtual > 0
}

// precisionInputs returns the inputs of our loader that choose its kernels. A client's loader that
// asks for fp8 products gets them on the GPUs that have them.
func (p *Pool) precisionInputs(given *object) (out []member) {
	if p.cfg.Precision != "" && p.cfg.Precision != string(kernels.Exact) {
		out = append(out, field(precisionInput, quote(p.cfg.Precision)))
	}
	if given.Text("weight_dtype") == "fp8_e4m3fn_fast" {
		out = append(out, field(kernelsInput, quote(kernels.Set{kernels.FP8: kernels.UseFastest}.String())))
	}
	return out
}

// choose finds the entry of our loader's list that is a model's deployment, else the
// model: by its name, or by its id where others have the name.
func (p *Pool) choose(choices []string, model offered) (chosen string, deployed bool) {
	alike := 0
	for _, m := range p.models {
		if baseName(m.File) == baseName(model.File) {
			alike++
		}
	}
	for _, s := range choices {
		bare, isDeployment := strings.CutSuffix(s, " (deployment)")
		switch {
		case isDeployment && bare == model.Deployment:
			return s, true
		case isDeployment || baseName(s) != baseName(model.File):
		case (alike > 1 || chosen != "") && model.ID != "": // The menu also has files without a graph.
			chosen = model.ID
		case chosen == "":
			chosen = s
		}
	}
	return chosen, false
}

// offerModels lists the cluster's models in the loaders that are replaced, and the
// loaders that it stands in for. The lock is held.
func (p *Pool) offerModels() {
	names := map[bool][]json.RawMessage{} // by whether it is a GGUF
	for _, m := range p.cluster() {
		gguf := strings.HasSuffix(strings.ToLower(m.File), ".gguf")
		names[gguf] = append(names[gguf], quote(m.name))
	}
	for _, base := range []string{unetLoader, ggufLoader, ggufAdvanced, checkpointLoader, partsLoader} {
		gguf := base == ggufLoader || base == ggufAdvanced
		for _, kind := range []string{"", onDevice, spread, spreadGGUF} {
			class := base + kind
			l, ok := loaderOf(class)
			if !ok {
				continue
			}
			raw, there := p.info[class]
			switch {
			case there && l.base != checkpointLoader:
				p.info[class] = withMore(raw, func(_, name string) []json.RawMessage {
					if name != l.input {
						return nil
					}
					return names[gguf]
				})
			case there || kind == spreadGGUF && !gguf, gguf && names[true] == nil, !gguf && p.info[l.base] == nil:
			default:
				p.info[class] = l.described(class, names[gguf], p.info[l.base])
			}
		}
	}
}
