// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"os"
	"slices"
	"strconv"

	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/recording"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	// maxRecordedInputs limits the tensors in the body of a recorded forward, and in its bundle.
	maxRecordedInputs = 4096
	// maxKeptBytes limits the sum of a forward's kept inputs, which reach the first stage in one gRPC
	// message.
	maxKeptBytes = 160 << 20
	// maxCachedGraphs and maxCachedGraphBytes limit the cache of parsed graphs. The bytes are those of
	// their JSON.
	maxCachedGraphs     = 32
	maxCachedGraphBytes = 32 << 20
)

// recordedRequest is the part of a forward that is specific to a recorded graph.
type recordedRequest struct {
	graph  string         // digest of its blob
	kept   map[int]string // digests of blobs, by input index
	bundle string         // digest of a blob with several kept inputs; may be empty
	inputs map[int][]byte // from the body, by input index

	bound *recording.Bound // set by translateRecorded
}

// recordedForward runs one forward of a recorded graph.
func (s *Server) recordedForward(w http.ResponseWriter, r *http.Request, c Client) error {
	if err := c.requireScope(coordinator.ScopeRecord); err != nil {
		return err
	}
	return s.serveForward(w, r, c, parseRecorded)
}

// parseRecorded parses the body of a recorded forward. The inputs share the body's memory.
func parseRecorded(body []byte, l Limits) (*forwardRequest, error) {
	b, err := parseTensors("the body", body, maxRecordedInputs)
	if err != nil {
		return nil, err
	}
	r := &recordedRequest{graph: b.metadata["graph"], inputs: map[int][]byte{}}
	if !isDigest(r.graph) {
		return nil, fail(CodeBadRequest, "metadata graph %.80q: give the SHA-256 of a blob, 64 digits of lower-case hexadecimal", r.graph)
	}
	if r.kept, err = parseKept(b.metadata["kept"]); err != nil {
		return nil, err
	}
	if r.bundle = b.metadata["bundle"]; r.bundle != "" && !isDigest(r.bundle) {
		return nil, fail(CodeBadRequest, "metadata bundle %.80q: give the SHA-256 of a blob, 64 digits of lower-case hexadecimal", r.bundle)
	}
	delete(b.metadata, "bundle")
	delete(b.metadata, "graph")
	delete(b.metadata, "kept")
	common := []string{"run", "id", "step", "branch", "deadline_ms", "failover_numerics", "class", "format"}
	for key := range b.metadata {
		if !slices.Contains(common, key) {
			return nil, fail(CodeBadRequest, "metadata %.40q is not known; the keys are graph, kept, bundle, run, id, step, branch, deadline_ms, failover_numerics and class", key)
		}
	}
	for _, t := range b.tensors {
		i, err := parseInputIndex(t.name, t.dtype)
		switch {
		case err != nil:
			return nil, err
		case r.kept[i] != "":
			return nil, fail(CodeBadRequest, "input %d is both in the body and in metadata kept; send it only once", i)
		}
		r.inputs[i] = t.data
	}
	f := &forwardRequest{recorded: r, deadline: l.Deadline}
	return f, f.metadata(b.metadata, l)
}

// parseInputIndex returns the index of the input that a tensor of the body or the bundle holds.
func parseInputIndex(name string, dtype tensor.DType) (int, error) {
	i, err := strconv.Atoi(name)
	if err != nil || i < 0 || strconv.Itoa(i) != name || dtype != tensor.U8 {
		return 0, fail(CodeBadRequest, "tensor %.40q is %v; send each input as U8, named by its index", name, dtype)
	}
	return i, nil
}

func parseKept(text string) (kept map[int]string, err error) {
	if text != "" && json.Unmarshal([]byte(text), &kept) != nil {
		return nil, fail(CodeBadRequest, `metadata kept: give JSON such as {"2":SHA256}, with the index of an input and its blob`)
	}
	for i, digest := range kept {
		if !isDigest(digest) {
			return nil, fail(CodeBadRequest, "metadata kept: digest %.80q of input %d is not 64 digits of lower-case hexadecimal", digest, i)
		}
	}
	return kept, nil
}

// translateRecorded packs the inputs of a recorded forward for the endpoint.
func (s *Server) translateRecorded(d endpoint.Deployment, f *forwardRequest) (*endpoint.Forward, error) {
	r := f.recorded
	g, err := s.readGraph(r.graph)
	if e, ok := errors.AsType[*Error](err); ok && e.Code == CodeMissingBlobs {
		return nil, missing(append(s.missingBlobs(r), r.graph)...)
	}
	if err != nil {
		return nil, err
	}
	kept, err := s.listKept(r)
	if err != nil {
		return nil, err
	}
	recorded := &endpoint.Recording{Graph: g, Kept: kept}
	if r.bound, err = recorded.Bind(d); err != nil {
		return nil, err
	}
	inputs := make([][]byte, r.bound.Inputs())
	for i, data := range r.inputs {
		if i >= len(inputs) {
			return nil, fail(CodeBadRequest, "the body has input %d, but the graph has only %d inputs", i, len(inputs))
		}
		inputs[i] = data
	}
	step, err := r.bound.PackStep(inputs)
	if err != nil {
		return nil, fail(CodeBadRequest, "%v", err)
	}
	digest, err := s.keep(r.keptName(recorded.Kept), func() ([]*pb.Tensor, error) { return s.readKept(r) })
	if err != nil {
		return nil, err
	}
	layout, _ := graph.StepLayout(r.bound.Program)
	return &endpoint.Forward{
		Run: f.run, Step: f.step, Branch: f.branch, Recording: recorded, Conditioning: digest, Tensors: opaqueTensors(layout, step),
		SameNumerics: f.same, Class: f.class,
	}, nil
}

// keptName identifies the packed kept inputs, given their ascending indices. It omits the graph, so
// that a graph that differs in every step does not have them read and hashed again.
func (r *recordedRequest) keptName(indices []int) string {
	h := sha256.New()
	for _, i := range indices {
		_, _ = io.WriteString(h, cmp.Or(r.kept[i], "bundle "+r.bundle)) // writing to a hash cannot fail
	}
	return fmt.Sprintf("recorded %x %d", h.Sum(nil), int64(graph.ConditioningLayout(r.bound.Program).Bytes))
}

// opaqueTensors returns packed inputs as the one tensor of a recorded program's layout.
func opaqueTensors(l graph.Layout, packed []byte) (out []*pb.Tensor) {
	for _, v := range l.Values {
		out = append(out, &pb.Tensor{Name: v.Name, Dtype: v.DType.String(), Shape: v.Shape, Data: packed})
	}
	return out
}

// missingBlobs returns the distinct digests of kept inputs that the blob store lacks.
func (s *Server) missingBlobs(r *recordedRequest) []string {
	digests := slices.Compact(slices.Sorted(maps.Values(r.kept)))
	if r.bundle != "" {
		digests = append(digests, r.bundle)
	}
	return slices.DeleteFunc(digests, func(digest string) bool {
		_, _, ok := s.blobs.Use(digest)
		return ok
	})
}

// readKept reads and packs the kept inputs of a forward.
func (s *Server) readKept(r *recordedRequest) ([]*pb.Tensor, error) {
	layout := graph.ConditioningLayout(r.bound.Program)
	if layout.Bytes > maxKeptBytes {
		return nil, &Error{CodeTooLarge, fmt.Sprintf("the kept inputs have %d bytes; the limit is %d, so send some of them in the body", int64(layout.Bytes), maxKeptBytes),
			map[string]any{"bytes": int64(layout.Bytes), "limit": maxKeptBytes}}
	}
	if lacking := s.missingBlobs(r); len(lacking) > 0 {
		return nil, missing(lacking...)
	}
	inputs, left := make([][]byte, r.bound.Inputs()), int64(maxKeptBytes)
	for i, digest := range r.kept {
		data, err := s.readBytesBlob(digest, "data", left)
		if err != nil {
			return nil, err
		}
		inputs[i], left = data, left-int64(len(data))
	}
	if err := s.readBundle(r, inputs, left); err != nil {
		return nil, err
	}
	packed, err := r.bound.PackInvariant(inputs)
	if err != nil {
		return nil, fail(CodeBadRequest, "%v", err)
	}
	return opaqueTensors(layout, packed), nil
}

// openBlob opens a blob as a safetensors file, which the caller must close.
func (s *Server) openBlob(digest string) (*safetensors.File, error) {
	path, err := s.blobs.Path(digest)
	if err != nil {
		return nil, err
	}
	f, err := safetensors.Open(path)
	if errors.Is(err, os.ErrNotExist) {
		return nil, missing(digest)
	}
	if err != nil {
		return nil, storeError(err)
	}
	return f, nil
}

// readBytesBlob returns the bytes of a blob that holds one U8 tensor with the given name. It reads
// only the header of a blob whose tensor has more than limit bytes.
func (s *Server) readBytesBlob(digest, name string, limit int64) ([]byte, error) {
	f, err := s.openBlob(digest)
	if err != nil {
		return nil, err
	}
	defer f.Close() //nolint:errcheck // it is only read
	t, ok := f.Lookup(name)
	if !ok || t.DType != tensor.U8 || len(f.Tensors()) != 1 {
		return nil, fail(CodeBadRequest, "blob %s must hold exactly one tensor, which is U8 and named %s", digest, name)
	}
	if size := int64(t.Size); size > limit {
		return nil, &Error{CodeTooLarge, fmt.Sprintf("the %s in blob %s has %d bytes; the limit is %d", name, digest, size, limit), map[string]any{"bytes": size, "limit": limit}}
	}
	data, _, err := f.Read(name)
	if err != nil {
		return nil, storeError(err)
	}
	return data, nil
}

// readGraph returns the recorded graph in a blob, parsed and checked.
func (s *Server) readGraph(digest string) (*endpoint.RecordedGraph, error) {
	if g, ok := s.graphs.Get(digest); ok {
		_, _, _ = s.blobs.Use(digest) // marks it as used
		return g, nil
	}
	text, err := s.readBytesBlob(digest, "graph", recording.MaxBytes)
	if err != nil {
		return nil, err
	}
	g, err := endpoint.ParseGraph(text)
	if err != nil {
		return nil, fail(CodeBadRequest, "blob %s: %v", digest, err)
	}
	s.graphs.Add(digest, g, len(text))
	return g, nil
}

// outputs splits an answer into U8 tensors that are named by their index.
func (r *recordedRequest) outputs(res *endpoint.Answer) (out []outputTensor, err error) {
	if size, want := res.Output().Size(), int64(r.bound.Program.Output.Bytes); size != want {
		return nil, fmt.Errorf("it has %d bytes instead of %d; install the same distorch on all coordinators", size, want)
	}
	for i, at := range r.bound.OutputRanges() {
		entry := safetensors.Entry{Name: strconv.Itoa(i), DType: tensor.U8, Shape: tensor.Shape{at.Length}}
		out = append(out, outputTensor{Entry: entry, offset: at.Offset, length: at.Length})
	}
	return out, nil
}
