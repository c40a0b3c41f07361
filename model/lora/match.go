// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package lora

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// Pair is a low-rank difference of one weight. Rows First to First+Rows change by strength·Alpha/rank·Up·Down,
// using Up's rows starting at From.
type Pair struct {
	Up, Down          Tensor
	Alpha             string   // name of a scalar tensor, or "" for a factor of 1
	AlphaValue        *float32 // alpha as a value, if it is not stored in a tensor
	First, From, Rows int64
}

// Rank returns the number of rows of Down.
func (p Pair) Rank() int64 { return p.Down.Shape[0] }

// Full is a full-rank difference. Rows First to First+Rows of the weight change by strength times the tensor's
// rows starting at From.
type Full struct {
	Tensor            Tensor
	First, From, Rows int64
}

// Patch holds the changes that one file makes to one model, by weight name.
type Patch struct {
	Pairs    map[string][]Pair
	Full     map[string][]Full
	Products map[string][]Product
	Set      map[string]Tensor
	// Wider holds the new shapes of weights that gain columns. The new columns are zero before the difference is
	// added.
	Wider map[string]tensor.Shape
	// Refused lists tensors of unsupported kinds. Unused lists tensors that match nothing in this model. Both are
	// sorted by key.
	Refused, Unused []Note
	// Layers is how many of the file's layers are applied.
	Layers int
	// extended is set if the file needs the features of op set 6. See chooseElementwise.
	extended bool
	// views are the model's weights whose rows and columns in files are not the
	// graph's dimensions (layout.views).
	views map[string]tensor.Shape
	// elementwise are the norm weights and tables whose differences are added
	// element by element, not as pairs. Apply sets it on its copy of the patch.
	elementwise map[string]bool
	// towards are a client's replacements of norm weights. Unlike those of Set they
	// scale with the strength, so that other clients' runs keep the checkpoint's.
	towards map[string]Tensor
}

func newPatch() *Patch {
	return &Patch{Pairs: map[string][]Pair{}, Full: map[string][]Full{}, Products: map[string][]Product{}, Set: map[string]Tensor{}, Wider: map[string]tensor.Shape{}, towards: map[string]Tensor{}}
}

// changes reports whether the patch has a difference of the weight.
func (p *Patch) changes(weight string) bool {
	return p.towards[weight].Name != "" || len(p.Pairs[weight])+len(p.Full[weight])+len(p.Products[weight]) > 0
}

// Note lists tensors of a file that are not applied, with the reason.
type Note struct {
	Keys   []string
	Reason string
}

func (n Note) String() string { return list(n.Keys) + ": " + n.Reason }

// ErrUnsupported is wrapped by the error for an unsupported kind of difference.
var ErrUnsupported = errors.New("not supported")

// Err returns an error if the file has unsupported kinds or changes nothing.
func (p *Patch) Err() error {
	if len(p.Refused) > 0 {
		var texts []string
		for i, n := range p.Refused {
			if i == maxListed {
				texts = append(texts, fmt.Sprintf("and %d more layers", len(p.Refused)-i))
				break
			}
			texts = append(texts, n.String())
		}
		return fmt.Errorf("%w: %s; supported are standard LoRA (up, down, alpha), LoHa, LoKr, DoRA and plain differences: merge this file into the checkpoint, or extract a standard LoRA from the merged one", ErrUnsupported, strings.Join(texts, "; "))
	}
	if p.Layers == 0 {
		why := "it has no layer"
		if len(p.Unused) > 0 {
			why = p.Unused[0].String()
		}
		return fmt.Errorf("none of its layers fits this model (%s); use a LoRA that was trained for it", why)
	}
	return nil
}

const maxListed = 6

// list returns the first few names, quoted, and the number of the others.
func list(names []string) string { return plaintext.ListAndFunc(names, maxListed, plaintext.Quote) }

// Match returns the changes that f makes to a model. Tensors that cannot be applied are listed in the patch.
func Match(g *graph.Model, p arch.Params, f *File) *Patch {
	m := newModel(g, p)
	out := newPatch()
	out.views = m.views
	if f.Patches != nil {
		m.explicit = true
		m.normWeights = weightsOf(g, func(n *graph.Node) bool { return n.Op == graph.OpRMSNorm || n.Op == graph.OpLayerNorm })
		m.matchPatches(f, out)
		out.extended = m.extended
		return out
	}
	order := make([]*Change, len(f.Changes))
	for i := range f.Changes {
		order[i] = &f.Changes[i]
	}
	slices.SortStableFunc(order, func(a, b *Change) int { return cmp.Compare(precedence(a.Layer), precedence(b.Layer)) })
	var all claims
	for _, c := range order {
		m.match(c, &all, out)
	}
	for _, t := range f.Unassigned {
		if found, err := m.loose(t); err != nil {
			out.Unused = append(out.Unused, Note{[]string{t.Name}, err.Error()})
		} else {
			all.add([]claim{found})
		}
	}
	all.settle(out)
	f.noteScale(out)
	out.extended = m.extended
	slices.SortStableFunc(out.Unused, func(a, b Note) int { return cmp.Compare(a.Keys[0], b.Keys[0]) })
	return out
}

// match adds the changes of one layer to all, or lists the layer in out as refused or unused.
func (m *model) match(c *Change, all *claims, out *Patch) {
	unused := func(why string) { out.Unused = append(out.Unused, Note{c.Keys, why}) }
	to := m.find(c.Layer)
	switch {
	case c.Kind != "" && (to != nil || !textEncoder(c.Layer)):
		out.Refused = append(out.Refused, Note{c.Keys, c.Kind})
		return
	case to == nil && textEncoder(c.Layer):
		unused("a layer of a text encoder, which distorch does not run")
		return
	case to == nil:
		unused("this model has no layer of that name")
		return
	case m.isUnpatchedByComfyUI(to[0].weight):
		m.extended = true
		unused("ComfyUI does not patch a parameter of a module that has submodules")
		return
	}
	found, skipped := m.layer(c, to)
	if len(found) == 0 {
		unused(skipped[0].Reason)
		return
	}
	out.Unused = append(out.Unused, skipped...)
	m.extended = m.extended || len(skipped) > 0
	all.add(found)
	if x, ok := c.Tensors[unreadMagnitude]; ok {
		out.Unused = append(out.Unused, Note{[]string{x.Name}, "a magnitude of PEFT's DoRA, which ComfyUI does not read either; the rest of the layer is applied"})
	}
}

// claim is one change to a range of one weight's rows. Exactly one of its pointers is set.
type claim struct {
	weight       string
	first, count int64
	keys         []string // names of its tensors
	pair         *Pair
	full         *Full
	product      *Product
	set          *Tensor
	wider        tensor.Shape
}

// slot is a range of a weight's rows that only one claim may change. A later claim replaces an earlier one,
// because ComfyUI keeps one difference per range (comfy/lora.py, load_lora).
type slot struct {
	weight       string
	first, count int64
}

// claims collects the claims of a file's layers, in order.
type claims struct {
	all   []claim
	layer []int // the layer index of each claim
	count int
}

func (c *claims) add(found []claim) {
	for _, x := range found {
		c.all, c.layer = append(c.all, x), append(c.layer, c.count)
	}
	c.count++
}

// settle adds the last claim of each slot to out and lists the others as unused.
func (c *claims) settle(out *Patch) {
	last := map[slot]int{}
	for i, x := range c.all {
		last[slot{x.weight, x.first, x.count}] = i
	}
	layers := map[int]bool{}
	for i, x := range c.all {
		if by := last[slot{x.weight, x.first, x.count}]; by != i {
			out.Unused = append(out.Unused, Note{x.keys, fmt.Sprintf("%s changes the same weight and counts alone, as in ComfyUI", plaintext.Quote(c.all[by].keys[0]))})
			continue
		}
		layers[c.layer[i]] = true
		x.put(out)
	}
	out.Layers += len(layers)
}

func (x *claim) put(out *Patch) {
	switch {
	case x.pair != nil:
		out.Pairs[x.weight] = append(out.Pairs[x.weight], *x.pair)
	case x.full != nil:
		out.Full[x.weight] = append(out.Full[x.weight], *x.full)
	case x.product != nil:
		out.Products[x.weight] = append(out.Products[x.weight], *x.product)
	case x.set != nil:
		out.Set[x.weight] = *x.set
	}
	if x.wider != nil {
		out.Wider[x.weight] = x.wider
	}
}

// loose treats a tensor that is named after a norm as the norm's replacement. BFL's control LoRAs contain such
// tensors.
func (m *model) loose(t Tensor) (claim, error) {
	to := m.layers[t.Name]
	switch {
	case textEncoder(t.Name):
		return claim{}, errors.New("a text encoder's, which distorch does not run")
	case len(to) != 1 || !strings.HasSuffix(t.Name, "_norm.scale") && !strings.HasSuffix(t.Name, "_norm.weight"):
		return claim{}, errors.New("it is named as no tensor of a LoRA")
	}
	return m.replaced(t, to)
}

// replaced returns the claim that replaces a whole weight with t.
func (m *model) replaced(t Tensor, to []rows) (claim, error) {
	if err := plain(t); err != nil {
		return claim{}, err
	}
	if s := m.stored[to[0].weight]; len(to) != 1 || !s.Equal(t.Shape) {
		return claim{}, fmt.Errorf("%s %v replaces no whole weight, the layer is %v", plaintext.Quote(t.Name), t.Shape, s)
	}
	return claim{weight: to[0].weight, count: to[0].count, keys: []string{t.Name}, set: &t}, nil
}

// layer returns the changes that one layer's tensors make, and notes on the
// tensors that do not fit. At least one of the two is not empty. The weight and
// the bias are matched independently, as in ComfyUI.
func (m *model) layer(c *Change, to []rows) (found []claim, skipped []Note) {
	bias, hasBias := c.Tensors[DiffBias]
	found, err := m.weight(c, to)
	if err != nil {
		keys := slices.DeleteFunc(slices.Clone(c.Keys), func(key string) bool { return key == bias.Name })
		skipped = append(skipped, Note{keys, err.Error()})
	}
	if hasBias {
		claims, err := m.bias(c.Layer, bias, to)
		if err != nil {
			skipped = append(skipped, Note{[]string{bias.Name}, err.Error()})
		}
		found = append(found, claims...)
	}
	if len(found)+len(skipped) == 0 {
		skipped = []Note{{c.Keys, "nothing but " + list(c.Keys)}}
	}
	return found, skipped
}

// weight returns the changes to a layer's weight. Later ones take precedence.
func (m *model) weight(c *Change, to []rows) ([]claim, error) {
	all, err := m.adapter(c, to)
	if err != nil {
		return nil, err
	}
	full, err := m.full(c.Tensors[Diff], to)
	if err != nil {
		return nil, err
	}
	all = append(all, full...)
	if set, ok := c.Tensors[Set]; ok {
		x, err := m.replaced(set, to)
		if err != nil {
			return nil, err
		}
		all = append(all, x)
	}
	return all, nil
}

// bias returns the changes that the difference t makes to the bias of a layer.
func (m *model) bias(layer string, t Tensor, to []rows) ([]claim, error) {
	to = slices.Clone(to)
	for i := range to {
		if !strings.HasSuffix(to[i].weight, ".weight") {
			return nil, fmt.Errorf("%s has no bias", layer)
		}
		to[i].weight = biasOf(to[i].weight)
	}
	return m.full(t, to)
}

// adapter returns the changes that a layer's low-rank pair or Product makes.
func (m *model) adapter(c *Change, to []rows) (all []claim, err error) {
	alpha := ""
	if a, ok := c.Tensors[Alpha]; ok {
		if n, err := a.Shape.Elements(); err != nil || n != 1 || !number(a.DType) {
			return nil, fmt.Errorf("%s is %v %v: must be one number", plaintext.Quote(a.Name), a.DType, a.Shape)
		}
		alpha = a.Name
	}
	product, keys, err := m.product(c, to)
	if err != nil {
		return nil, err
	}
	if product != nil {
		if alpha != "" {
			keys = append(keys, alpha)
			product.Alpha = alpha
		}
		return []claim{{weight: to[0].weight, first: product.First, count: product.Rows, keys: keys, product: product}}, nil
	}
	pairs, err := m.pair(c, to)
	if err != nil {
		return nil, err
	}
	for i, r := range to {
		if pairs == nil {
			break
		}
		p := pairs[i]
		p.Alpha = alpha
		keys := []string{p.Up.Name, p.Down.Name}
		if alpha != "" {
			keys = append(keys, alpha)
		}
		x := claim{weight: r.weight, first: r.first, count: r.count, keys: keys, pair: &p}
		if k, s := p.Down.Shape[1], m.shapes[r.weight]; k > s[1] {
			x.wider = tensor.Shape{s[0], k}
		}
		all = append(all, x)
	}
	return all, nil
}

// matrix flattens t to two dimensions. Further dimensions, such as those of a 1×1 convolution, become part of the
// columns.
func matrix(t Tensor) Tensor {
	if len(t.Shape) > 2 {
		if n, err := t.Shape[1:].Elements(); err == nil {
			t.Shape = tensor.Shape{t.Shape[0], n}
		}
	}
	return t
}

// pair returns the layer's low-rank difference for each range of rows in to.
func (m *model) pair(c *Change, to []rows) ([]Pair, error) {
	up, hasUp := c.Tensors[Up]
	down, hasDown := c.Tensors[Down]
	switch {
	case !hasUp && !hasDown:
		return nil, nil
	case !hasUp:
		return nil, fmt.Errorf("%s has no up beside it", plaintext.Quote(down.Name))
	case !hasDown:
		return nil, fmt.Errorf("%s has no down beside it", plaintext.Quote(up.Name))
	}
	up, down = matrix(up), matrix(down)
	if err := fits(up, down); err != nil {
		return nil, err
	}
	_, wider := c.Tensors[Reshape]
	wider = wider || c.Layer == m.widened
	if n := total(to); up.Shape[0] != n {
		return nil, fmt.Errorf("up %v has %d rows, the layer %d", up.Shape, up.Shape[0], n)
	}
	out := make([]Pair, len(to))
	for i, r := range to {
		s := m.shapes[r.weight]
		if len(s) != 2 {
			return nil, fmt.Errorf("%s %v is no matrix", r.weight, s)
		}
		if k := down.Shape[1]; k != s[1] && !(wider && k > s[1]) {
			return nil, fmt.Errorf("down %v has %d columns, the layer %d", down.Shape, k, s[1])
		}
		out[i] = Pair{Up: up, Down: down, First: r.first, From: r.from, Rows: r.count}
	}
	return out, nil
}

// fits checks that up and down can be multiplied.
func fits(up, down Tensor) error {
	switch {
	case len(up.Shape) != 2 || len(down.Shape) != 2:
		return fmt.Errorf("up %v and down %v must be matrices", up.Shape, down.Shape)
	case up.Shape[1] != down.Shape[0]:
		return fmt.Errorf("rank %d of up %v is not rank %d of down %v", up.Shape[1], up.Shape, down.Shape[0], down.Shape)
	case down.Shape[0] < 1 || down.Shape[0] > maxRank:
		return fmt.Errorf("rank %d: must be 1 to %d", down.Shape[0], maxRank)
	}
	return errors.Join(plain(up), plain(down))
}

// full returns the full-rank difference t for each range of rows in to. It returns nil if t has no name.
func (m *model) full(t Tensor, to []rows) (out []claim, err error) {
	if t.Name == "" {
		return nil, nil
	}
	if err := plain(t); err != nil {
		return nil, err
	}
	for _, r := range to {
		diff, err := m.difference(t, r.weight, total(to))
		if err != nil {
			return nil, err
		}
		out = append(out, claim{weight: r.weight, first: r.first, count: r.count, keys: []string{t.Name}, full: &Full{diff, r.first, r.from, r.count}})
	}
	return out, nil
}

// difference checks that t has the shape of n rows of a weight as files store
// it, and returns t as a vector or matrix. A client may also send that matrix.
func (m *model) difference(t Tensor, weight string, n int64) (Tensor, error) {
	view, ok := m.shapes[weight]
	if !ok {
		return t, fmt.Errorf("this model has no %s", weight)
	}
	want, flat := m.stored[weight].Clone(), view.Clone()
	if flat[0] = n; want[0] == view[0] {
		want[0] = n
	} else if n != view[0] {
		want = flat
	}
	_, reshaped := m.views[weight]
	switch isFlat := t.Shape.Equal(flat); {
	case isFlat && m.explicit:
	case t.Shape.Equal(want):
		m.extended = m.extended || reshaped
	default:
		m.extended = m.extended || isFlat
		return t, fmt.Errorf("%s is %v, the layer %v", plaintext.Quote(t.Name), t.Shape, want)
	}
	t.Shape = flat
	return t, nil
}

func total(to []rows) (n int64) {
	for _, r := range to {
		n += r.count
	}
	return n
}

// plain rejects dtypes that LoRA files do not use.
func plain(t Tensor) error {
	switch t.DType {
	case tensor.F32, tensor.BF16, tensor.F16, tensor.F64, tensor.F8E4M3, tensor.F8E5M2:
		return nil
	}
	return fmt.Errorf("%s is stored as %v: must be F32, BF16, F16, F64, F8_E4M3 or F8_E5M2", plaintext.Quote(t.Name), t.DType)
}
