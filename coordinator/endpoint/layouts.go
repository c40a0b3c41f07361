// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// layouts describes every input and output tensor of a request with given dimensions. Sizes that a
// client sends are checked against it.
type layouts struct {
	step         graph.Layout
	digestOffset int64
	conditioning graph.Layout
	output       uint64 // size of the output region in bytes, including padding
	outputBytes  uint64
	outputShape  []int64
	rows         map[string]int64 // for inputs that hold row indices: the number of rows
}

// layoutCache caches layouts, because computing them specialises the graph.
type layoutCache struct {
	mu  sync.Mutex
	all map[string]*layouts // by plan and request
}

// maxCachedLayouts limits the cache, which is cleared when it is full.
const maxCachedLayouts = 256

func newLayoutCache() *layoutCache { return &layoutCache{all: map[string]*layouts{}} }

// get returns the layouts of a request to a deployment.
func (s *layoutCache) get(d Deployment, request map[string]int64) (*layouts, error) {
	key := fmt.Sprintf("%s %d %s", d.Plan.DeploymentId, d.Plan.Epoch, formatDims(request))
	s.mu.Lock()
	l := s.all[key]
	s.mu.Unlock()
	if l != nil {
		return l, nil
	}
	l, err := newLayouts(d, request)
	if err != nil {
		return nil, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.all) >= maxCachedLayouts {
		clear(s.all)
	}
	s.all[key] = l
	return l, nil
}

// newLayouts specialises the deployment's graph to dimensions such as width and height. It refuses
// a request that the deployment has no memory for.
func newLayouts(d Deployment, words map[string]int64) (*layouts, error) {
	dtype, err := computeDType(d.Plan)
	if err != nil {
		return nil, err
	}
	dims, err := d.Graph.RequestRun(words)
	if err != nil {
		return nil, err
	}
	if err := d.Admit(words); err != nil {
		return nil, fmt.Errorf("deployment %s: %w", d.Plan.Deployment, err)
	}
	p, err := graph.Specialise(d.Graph, dims, dtype)
	if err != nil {
		return nil, err
	}
	return programLayouts(p)
}

// computeDType returns the dtype that a plan computes in.
func computeDType(p *pb.Plan) (tensor.DType, error) {
	dtype, err := tensor.ParseDType(strings.ToUpper(p.Dtype))
	if err != nil {
		return dtype, fmt.Errorf("plan of %s: %w", p.Deployment, err)
	}
	return dtype, nil
}

// programLayouts returns the layouts of a program's inputs and output.
func programLayouts(p *graph.Program) (*layouts, error) {
	l := &layouts{conditioning: graph.ConditioningLayout(p), outputShape: p.Output.Shape, outputBytes: uint64(p.Output.Bytes), rows: p.RowIndexBounds()}
	l.step, l.digestOffset = graph.StepLayout(p)
	if p.Output.DType != tensor.F32 {
		return nil, fmt.Errorf("graph %s: output is %v, but clients require F32", p.Model.Arch, p.Output.DType)
	}
	l.output = uint64(graph.OutputLayout(p).Bytes)
	return l, nil
}

// match checks the tensors of a request against a layout, by name. One that is
// empty at these dimensions may be left out.
func match(l graph.Layout, tensors []*pb.Tensor) error {
	if len(tensors) > maxTensors {
		return fmt.Errorf("%d tensors, at most %d", len(tensors), maxTensors)
	}
	matched := 0
	for _, v := range l.Values {
		i := slices.IndexFunc(tensors, func(t *pb.Tensor) bool { return t.Name == v.Name })
		if i < 0 && v.Bytes == 0 {
			continue
		}
		if i < 0 {
			return fmt.Errorf("tensor %s is missing: %v F32", v.Name, v.Shape)
		}
		matched++
		t := tensors[i]
		if t.Dtype != tensor.F32.String() || !slices.Equal(t.Shape, v.Shape) || tensor.Bytes(len(t.Data)) != v.Bytes {
			return fmt.Errorf("tensor %s is %.10q %v of %d bytes, want F32 %v of %d", v.Name, t.Dtype, tensor.Shape(t.Shape[:min(len(t.Shape), 8)]), len(t.Data), v.Shape, int64(v.Bytes))
		}
	}
	for _, t := range tensors {
		if !slices.ContainsFunc(l.Values, func(v graph.Tensor) bool { return v.Name == t.Name }) {
			return fmt.Errorf("tensor %.40q is not an input of this model at this point", t.Name)
		}
	}
	if len(tensors) != matched {
		return errors.New("a tensor is given twice")
	}
	return nil
}

func (l *layouts) checkConditioning(tensors []*pb.Tensor) error {
	return l.check(l.conditioning, tensors)
}

// check matches tensors against a layout and checks that row indices are in range.
func (l *layouts) check(layout graph.Layout, tensors []*pb.Tensor) error {
	if err := match(layout, tensors); err != nil {
		return err
	}
	for _, t := range tensors {
		rows, ok := l.rows[t.Name]
		if !ok {
			continue
		}
		v := make([]float32, len(t.Data)/tensor.F32.Size())
		if err := tensor.ToF32(v, t.Data, tensor.F32); err != nil {
			return fmt.Errorf("tensor %s: %w", t.Name, err)
		}
		for i, x := range v {
			if !graph.IsRowIndex(x, rows) {
				return fmt.Errorf("tensor %s has %v at %d, must be a whole number from 0 to %d", t.Name, x, i, rows-1)
			}
		}
	}
	return nil
}

// encode returns the contents of the first stage's input region: the step's tensors with their
// padding, and the digest of the conditioning.
func (l *layouts) encode(f *Forward, p *pb.Plan) ([][]byte, error) {
	s, err := newStrengths(p, f)
	if err != nil {
		return nil, err
	}
	tensors := f.Tensors
	if t := s.tensor(); t != nil {
		tensors = append(slices.Clone(tensors), t)
	}
	if err := l.check(l.step, tensors); err != nil {
		return nil, err
	}
	digest, err := hex.DecodeString(f.Conditioning)
	if err != nil || len(digest) != graph.DigestBytes {
		return nil, fmt.Errorf("conditioning %.80q is not a digest that PutConditioning returned", f.Conditioning)
	}
	var out [][]byte
	at := tensor.Bytes(0)
	for _, v := range l.step.Values {
		if v.Bytes == 0 { // an empty tensor may be omitted
			continue
		}
		i := slices.IndexFunc(tensors, func(t *pb.Tensor) bool { return t.Name == v.Name })
		out = append(out, padding(v.Place.Offset-at), tensors[i].Data)
		at = v.Place.Offset + v.Bytes
	}
	out = append(out, padding(tensor.Bytes(l.digestOffset)-at), digest)
	return append(out, padding(l.step.Bytes-tensor.Bytes(l.digestOffset)-graph.DigestBytes)), nil
}

func padding(n tensor.Bytes) []byte { return make([]byte, n) }
