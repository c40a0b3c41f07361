// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"maps"
	"math"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/coordinator/runcore"
	"github.com/distorch/distorch/coordinator/view"
	"github.com/distorch/distorch/internal/base/nodename"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	maxRunID     = 64
	maxStep      = 1 << 20
	maxBranch    = 1 << 16
	maxDimWords  = 32
	maxMetaValue = 16 << 10
)

// forwardRequest is a forward's body, checked as far as that takes no model.
type forwardRequest struct {
	run, id      string
	step, branch uint32
	steps        uint32 // of the run; 0 if unknown
	label        string
	binding      runcore.Binding
	blob         string // sha256 of the conditioning's blob, or none
	loras        []loraUse
	dims         map[string]int64
	deadline     time.Duration

	extendsDeadline bool   // see headerDeadlineFrom
	onProgress      func() // may be nil

	xType        tensor.DType
	step32       []*pb.Tensor          // x, timestep and what else the model takes with every step, f32
	conditioning map[string]*pb.Tensor // what came with the forward, f32, by the graph's names
	digest       string                // of conditioning's bytes
	same         bool                  // only with the numerics that the run began with
	class        string                // of these, as an answer said it
	made         bool                  // step32 is what the graph takes

	referenceMethod string           // one of ComfyUI's names, or empty
	recorded        *recordedRequest // replaces the tensors above for a recorded graph; otherwise nil
}

const missingStepInputs = "the body needs the tensors x and timestep"

func parseForward(body []byte, l Limits) (*forwardRequest, error) {
	b, err := parseTensors("the body", body, maxBodyTensors)
	if err != nil {
		return nil, err
	}
	f := &forwardRequest{conditioning: map[string]*pb.Tensor{}, deadline: l.Deadline}
	if err := f.metadata(b.metadata, l); err != nil {
		return nil, err
	}
	for _, t := range b.tensors {
		name := graphName(t.name)
		if len(t.name) > maxRunID {
			return nil, fail(CodeBadRequest, "tensor %.80q: no model has an input of that name", t.name)
		}
		v, err := t.floats()
		if err != nil {
			return nil, err
		}
		p := float32Tensor(name, t.shape, v)
		switch name {
		case "x":
			if len(t.shape) < 3 || t.shape[0] != 1 {
				return nil, fail(CodeBadRequest, "tensor x is %v; send one image per forward, as [1,channels,height,width] or [1,channels,frames,height,width], and split a batch into separate forwards", t.shape)
			}
			f.xType = t.dtype
			f.step32 = append(f.step32, p)
		case "timestep":
			if t.dtype != tensor.F32 {
				return nil, fail(CodeBadRequest, "tensor timestep is %v %v; send it as F32 [1], or as [1,T] with one value per latent frame", t.dtype, t.shape)
			}
			f.step32 = append(f.step32, p)
		default:
			f.conditioning[name] = p
		}
	}
	if f.xType == tensor.Invalid || len(f.step32) != 2 && f.conditioning[graph.HeaderInput] == nil { // a decoder has no timestep
		return nil, fail(CodeBadRequest, missingStepInputs)
	}
	f.digest = f.sum()
	return f, nil
}

// sum is the digest of what stays the same over the steps.
func (f *forwardRequest) sum() string {
	h := sha256.New()
	for _, t := range f.conditioningList() {
		_, _ = fmt.Fprintf(h, "%q %v\n", t.Name, t.Shape) // a hash takes every write
		_, _ = h.Write(t.Data)
	}
	return hex.EncodeToString(h.Sum(nil))
}

func float32Tensor(name string, shape tensor.Shape, v []float32) *pb.Tensor {
	raw := make([]byte, 4*len(v))
	tensor.PutF32(raw, v)
	return &pb.Tensor{Name: name, Dtype: tensor.F32.String(), Shape: shape, Data: raw}
}

// metadata reads __metadata__; a key that is not known is an error, so that a
// misspelt one is not ignored.
func (f *forwardRequest) metadata(m map[string]string, l Limits) error {
	for _, key := range slices.Sorted(maps.Keys(m)) {
		value := m[key]
		if len(value) > maxMetaValue {
			return fail(CodeTooLarge, "metadata %.40q has %d bytes; the limit is %d", key, len(value), maxMetaValue)
		}
		var err error
		switch key {
		case "run":
			f.run, err = identifier(key, value)
		case "id":
			f.id, err = identifier(key, value)
		case "step":
			f.step, err = number(key, value, maxStep)
		case "branch":
			f.branch, err = number(key, value, maxBranch)
		case "conditioning":
			if f.blob = value; value != "" && !isDigest(value) {
				err = fail(CodeBadRequest, "metadata conditioning %.80q: give the SHA-256 of a blob, 64 digits of lower-case hexadecimal", value)
			}
		case "loras":
			f.loras, err = parseLoRAs(value)
		case "dims":
			f.dims, err = parseDims(value)
		case "reference_method":
			f.referenceMethod = value
		case "deadline_ms":
			var ms uint32
			if ms, err = number(key, value, math.MaxUint32); err == nil && ms > 0 {
				f.deadline = min(time.Duration(ms)*time.Millisecond, l.MaxDeadline)
			}
		case "failover_numerics":
			if f.same = value == "same"; !f.same && value != "any" && value != "" {
				err = fail(CodeBadRequest, "metadata failover_numerics %.40q: use any, or same to keep the numerics that the run began with", value)
			}
		case "class":
			f.class = value
		case "format": // what PyTorch's own writer adds
		default:
			err = fail(CodeBadRequest, "metadata %.40q is not known; the keys are run, id, step, branch, conditioning, loras, dims, reference_method, deadline_ms, failover_numerics and class", key)
		}
		if err != nil {
			return err
		}
	}
	if f.run == "" {
		return fail(CodeBadRequest, "metadata run is missing; give each image a unique name of up to %d characters", maxRunID)
	}
	return nil
}

func identifier(key, value string) (string, error) {
	bad := func(r rune) bool { return r <= ' ' || r >= 0x7f || r == '/' }
	if value == "" || len(value) > maxRunID || strings.ContainsFunc(value, bad) {
		return "", fail(CodeBadRequest, "metadata %s %.80q: use 1 to %d printable ASCII characters without spaces and slashes", key, value, maxRunID)
	}
	return value, nil
}

func number(key, value string, most uint64) (uint32, error) {
	n, err := strconv.ParseUint(value, 10, 32)
	if err != nil || n > most {
		return 0, fail(CodeBadRequest, "metadata %s %.40q: give a whole number of at most %d", key, value, most)
	}
	return uint32(n), nil
}

func parseLoRAs(text string) ([]loraUse, error) {
	var uses []loraUse
	if text == "" {
		return nil, nil
	}
	d := json.NewDecoder(strings.NewReader(text))
	d.DisallowUnknownFields()
	if err := d.Decode(&uses); err != nil || d.More() {
		return nil, fail(CodeBadRequest, `metadata loras: give JSON such as [{"digest":SHA256,"strength":0.8}]`)
	}
	if len(uses) > maxLoRAs {
		return nil, fail(CodeTooLarge, "%d LoRAs; the limit is %d", len(uses), maxLoRAs)
	}
	for _, u := range uses {
		if !isDigest(u.Digest) {
			return nil, fail(CodeBadRequest, "metadata loras: digest %.80q is not 64 digits of lower-case hexadecimal", u.Digest)
		}
		if math.IsNaN(u.Strength) || math.Abs(u.Strength) > math.MaxFloat32 {
			return nil, fail(CodeBadRequest, "metadata loras: strength %g of %s", u.Strength, u.Digest)
		}
	}
	return uses, nil
}

func parseDims(text string) (map[string]int64, error) {
	var dims map[string]int64
	if text == "" {
		return nil, nil
	}
	if err := json.Unmarshal([]byte(text), &dims); err != nil || len(dims) > maxDimWords {
		return nil, fail(CodeBadRequest, `metadata dims: give JSON of at most %d whole numbers, such as {"ref_method":1}`, maxDimWords)
	}
	return dims, nil
}

// split tells apart what the model takes with every step and what stays the same,
// which the body does not say, and gives the former the form of the graph's inputs.
func (f *forwardRequest) split(g *graph.Model) error {
	if f.made { // the forward is repeated
		return nil
	}
	if g.Arch != families.TAEHV && len(f.step32) == 1 { // parseForward allows x alone, for a decoder
		return fail(CodeBadRequest, missingStepInputs)
	}
	if g.Arch == families.TAEHV && f.xType != tensor.F32 {
		return fail(CodeBadRequest, "tensor x is %v, and a decoder's packed pixels do not fit that dtype; send x as F32", f.xType)
	}
	step, held := families.StepInputs(g.Arch), len(f.conditioning)
	declared := map[string]bool{}
	for _, v := range g.Inputs {
		declared[v.Name] = v.PerStep
	}
	for _, t := range f.conditioningList() {
		if step.Takes(t.Name) || declared[t.Name] {
			f.step32 = append(f.step32, t)
			delete(f.conditioning, t.Name)
		}
	}
	if len(f.conditioning) < held {
		f.digest = f.sum()
	}
	f.splitLatent(g)
	f.spreadTime(g)
	f.made = true
	return f.make(step)
}

// make has the family make the inputs of the step of what the program gave.
func (f *forwardRequest) make(step arch.StepInputs) error {
	if step.Inputs == nil {
		return nil
	}
	given, err := decodeInputs(f.step32)
	if err != nil {
		return err
	}
	made, err := step.Make(given)
	if err != nil {
		return &Error{CodeBadRequest, err.Error(), nil}
	}
	f.step32 = encodeInputs(made)
	return nil
}

// spreadTime gives each frame the time of the forward, where the model takes one for
// each.
func (f *forwardRequest) spreadTime(g *graph.Model) {
	declared := map[string][]graph.Expr{}
	for _, v := range g.Inputs {
		declared[v.Name] = v.Shape
	}
	sent := func(name string) *pb.Tensor {
		return f.step32[slices.IndexFunc(f.step32, func(t *pb.Tensor) bool { return t.Name == name })]
	}
	times := declared["timestep"]
	if len(times) != 2 {
		return
	}
	t, x := sent("timestep"), sent("x")
	if len(t.Shape) != 1 || len(x.Shape) != len(declared["x"]) || len(x.Data) == 0 {
		return
	}
	axis := slices.IndexFunc(declared["x"], func(e graph.Expr) bool { return e.Kind == graph.ExprDim && e.Name == times[1].Name })
	if axis < 0 {
		return
	}
	frames := x.Shape[axis] // at most as many as x has elements
	t.Shape, t.Data = []int64{t.Shape[0], frames}, bytes.Repeat(t.Data, int(frames))
}

// splitLatent takes what stands behind the latent's channels in x off as the
// model's input concat, where it has one.
func (f *forwardRequest) splitLatent(g *graph.Model) {
	at := slices.IndexFunc(g.Inputs, func(v graph.Value) bool { return v.Name == concatInput })
	if at < 0 || f.conditioning[concatInput] != nil {
		return
	}
	i := slices.IndexFunc(f.step32, func(t *pb.Tensor) bool { return t.Name == "x" })
	x := f.step32[i]
	own := slices.IndexFunc(g.Inputs, func(v graph.Value) bool { return v.Name == "x" })
	channels, err := g.Inputs[own].Shape[1].Eval(nil)
	if err != nil || len(x.Shape) != len(g.Inputs[own].Shape) || x.Shape[1] <= channels {
		return // what is wrong with the shape is said where shapes are compared
	}
	rows := int64(len(x.Data)) / x.Shape[1]
	behind := &pb.Tensor{Name: concatInput, Dtype: x.Dtype, Shape: slices.Clone(x.Shape), Data: x.Data[rows*channels:]}
	behind.Shape[1] -= channels
	front := &pb.Tensor{Name: "x", Dtype: x.Dtype, Shape: slices.Clone(x.Shape), Data: x.Data[:rows*channels]}
	front.Shape[1] = channels
	f.step32[i], f.conditioning[concatInput] = front, behind
	sum := sha256.New()
	_, _ = fmt.Fprintf(sum, "%s %v\n", f.digest, behind.Shape)
	_, _ = sum.Write(behind.Data)
	f.digest = hex.EncodeToString(sum.Sum(nil))
}

const concatInput = "concat"

// conditioningList is what came with the forward and stays the same over the
// steps, by name.
func (f *forwardRequest) conditioningList() (out []*pb.Tensor) {
	for _, name := range slices.Sorted(maps.Keys(f.conditioning)) {
		out = append(out, f.conditioning[name])
	}
	return out
}

// shapes are those of all that is known to come with the forward.
func (f *forwardRequest) shapes(blob map[string]tensor.Shape) (map[string]tensor.Shape, error) {
	out := maps.Clone(blob)
	if out == nil {
		out = map[string]tensor.Shape{}
	}
	for _, t := range f.step32 {
		out[t.Name] = t.Shape
	}
	for name, t := range f.conditioning {
		if _, twice := blob[name]; twice {
			return nil, fail(CodeBadRequest, "tensor %s is both in the forward and in the conditioning's blob; send it only once", inputName(name))
		}
		out[name] = t.Shape
	}
	return out, nil
}

// words are the request that the forward is of.
func (f *forwardRequest) words(rules inputRules, blob map[string]tensor.Shape) (map[string]int64, error) {
	g := rules.graph
	shapes, err := f.shapes(blob)
	if err != nil {
		return nil, err
	}
	if shapes, err = rules.adaptShapes(shapes); err != nil {
		return nil, err
	}
	if err := namedInputs(g, shapes); err != nil {
		return nil, err
	}
	words, err := g.InferRequest(shapes)
	if err != nil {
		return nil, &Error{CodeBadRequest, err.Error(), nil}
	}
	for word, n := range f.dims {
		if is, told := words[word]; told && is != n {
			return nil, fail(CodeBadRequest, "dims say %s %d, the tensors say %d", word, n, is)
		}
		words[word] = n
	}
	for _, d := range g.Dims {
		if _, told := words[d.Request]; d.Derived == nil && d.Min > 0 && !told {
			return nil, fail(CodeBadRequest, "the forward does not determine %s; send %s with it, or name the blob that has it as conditioning", d.Request, dimensionSources(g, d.Name))
		}
	}
	return words, rules.addMethod(words, f.referenceMethod)
}

// namedInputs returns an error if the model has no input of one of the names.
func namedInputs(g *graph.Model, shapes map[string]tensor.Shape) error {
	var known []string
	for _, in := range g.Inputs {
		known = append(known, in.Name)
	}
	for _, name := range slices.Sorted(maps.Keys(shapes)) {
		if !slices.Contains(known, name) {
			for i := range known {
				known[i] = inputName(known[i])
			}
			return fail(CodeBadRequest, "tensor %.80q is not an input of this model; it takes %s", inputName(name), strings.Join(known, ", "))
		}
	}
	return nil
}

// dimensionSources names the inputs whose shape tells a dimension.
func dimensionSources(g *graph.Model, dim string) string {
	var out []string
	for _, in := range g.Inputs {
		if slices.ContainsFunc(in.Shape, func(e graph.Expr) bool { return e.Kind == graph.ExprDim && e.Name == dim }) {
			out = append(out, "the tensor "+inputName(in.Name))
		}
	}
	if len(out) == 0 {
		return "it in dims"
	}
	return strings.Join(out, " or ")
}

// forward runs one forward of a deployment.
func (s *Server) forward(w http.ResponseWriter, r *http.Request, c Client) error {
	return s.serveForward(w, r, c, parseForward)
}

// serveForward reads a forward, runs it and writes its answer.
func (s *Server) serveForward(w http.ResponseWriter, r *http.Request, c Client, parse func([]byte, Limits) (*forwardRequest, error)) error {
	began := time.Now()
	n, err := length(r, "a safetensors body", s.limits.ForwardBytes)
	if err != nil {
		return err
	}
	release, err := s.memory.take(c.Name, 2*n) // the body, and what comes of it
	if err != nil {
		return err
	}
	defer release()
	body, err := s.read(w, r, n)
	if err != nil {
		return err
	}
	f, err := parse(body, s.limits)
	if err == nil {
		err = f.readRunHeaders(r.Header)
	}
	if err != nil {
		return err
	}
	ctx, land, err := s.registerForward(r.Context(), c.Name, r.PathValue("name"), body, f)
	if err != nil {
		return err
	}
	defer land()
	ctx, stopDeadline := s.startDeadline(ctx, w, f)
	res, err := s.askUnlessPaused(ctx, c.Name, r.PathValue("name"), f)
	cause := context.Cause(ctx)
	stopDeadline()
	if err != nil {
		if cause != nil && r.Context().Err() == nil {
			err = f.overdue(cause, err)
		}
		return s.explainForward(r.Context(), r.PathValue("name"), err)
	}
	defer res.Close()
	return f.reply(w, res, time.Since(began))
}

type timingView struct {
	Total   float64       `json:"total_seconds"`
	Forward float64       `json:"forward_seconds"` // the cluster's own part
	Queued  float64       `json:"queued_seconds"`
	Stages  []stageTiming `json:"stages"`

	// older names of the same
	TotalS   float64 `json:"total_s"`
	ForwardS float64 `json:"forward_s"`
	QueueS   float64 `json:"queue_s"`
}

type stageTiming struct {
	nodename.On
	Device  string  `json:"device"`
	Compute float64 `json:"compute_seconds"`
	Waiting float64 `json:"waiting_seconds"`

	// older names of the same
	ComputeS float64 `json:"compute_s"`
	WaitingS float64 `json:"waiting_s"`
}

func newTimingView(res *endpoint.Answer, took time.Duration) timingView {
	total, forward, queued := took.Seconds(), res.Total.Seconds(), res.Queued.Seconds()
	v := timingView{total, forward, queued, []stageTiming{}, total, forward, queued}
	first := max(0, slices.IndexFunc(res.Plan.GetStages(), func(s *pb.Stage) bool { return int(s.Pipeline) == res.Pipeline }))
	for i, t := range res.Stages {
		device := ""
		if i+first < len(res.Plan.GetStages()) {
			device = res.Plan.Stages[i+first].Device
		}
		compute, waiting := t.Compute.AsDuration().Seconds(), t.Waiting.AsDuration().Seconds()
		v.Stages = append(v.Stages, stageTiming{nodename.Of(t.Node, t.NodeId), device, compute, waiting, compute, waiting})
	}
	return v
}

// reply writes the response to a forward.
func (f *forwardRequest) reply(w http.ResponseWriter, res *endpoint.Answer, took time.Duration) error {
	outputs, err := f.outputs(res)
	if err != nil {
		return fmt.Errorf("output: %w", err)
	}
	entries := make([]safetensors.Entry, len(outputs))
	for i, t := range outputs {
		entries[i] = t.Entry
	}
	header, size, err := safetensors.Header(entries, map[string]string{
		"timing":   jsonText(newTimingView(res, took)),
		"forecast": jsonText(newForecastView(res.Plan.GetForecast())),
		"shares":   jsonText(view.Shares(res.Plan, res.Pipeline, res.Stages)),
		"members":  jsonText(view.ForwardMembers(res.Plan, res.Pipeline, res.Stages)),
		"speedup":  jsonText(view.SpeedupOf(res.Plan)),
		"comfyui":  jsonText(res.Plan.GetComfyuiForwardSeconds()),
		"pipeline": strconv.Itoa(res.Pipeline),
		"numerics": res.Numerics,
		"class":    res.Class,
		"epoch":    strconv.FormatUint(res.Plan.GetEpoch(), 10),
		"attempt":  strconv.Itoa(res.Attempts),
		"delay":    res.Delay,

		"replica_class": replicaClass(res),
	})
	if err != nil {
		return fmt.Errorf("output: %w", err)
	}
	w.Header().Set("Content-Type", "application/octet-stream")
	w.Header().Set("Content-Length", strconv.FormatInt(int64(size), 10))
	w.WriteHeader(http.StatusOK)
	_, _ = w.Write(header) // an error means that the client has gone
	for _, t := range outputs {
		if t.writeTo(w, res) != nil {
			break // the body is shorter than its Content-Length, so net/http closes the connection
		}
	}
	return nil
}

func jsonText(v any) string {
	b, err := json.Marshal(v)
	if err != nil { // numbers and strings alone
		return "null"
	}
	return string(bytes.TrimSpace(b))
}
