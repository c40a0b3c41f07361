// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sampler

import (
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/zeebo/blake3"
	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/coordinator/numerics"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/sampling"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Request describes an image or video to generate.
type Request struct {
	Deployment    string
	Label         string // shown in the dashboard, such as the prompt
	Model         Model
	Width, Height int // pixels
	Frames        int // of a video; 0 is one
	Seed          uint64
	Steps         int
	CFG           float64
	Guidance      float64
	Scheduler     sampling.Scheduler
	Shift         float64 // of the noise levels, for models that were trained with one
	Text          Text
	Negative      *Text    // needed unless CFG is 1
	References    []Latent // placed as RefMethod says
	RefMethod     string   // one of ComfyUI's names; empty: the model's default
	Given         Given    // of other pictures and videos
	LoRAs         []LoRA
	Second        *Second // of a pair; nil: one model computes every step
	SameNumerics  bool    // a step waits for those that the picture began with
	ParallelSteps bool    // computes two steps at once, which changes the output slightly
	// Planned, if not nil, sees the plan before the first step. Stepped sees
	// each step when it is done, from 1.
	Planned func(*pb.Plan)
	Stepped func(step, steps int, took time.Duration)
	// Repeated, if not nil, sees why a step, from 1, takes longer: its forwards are sent
	// again, or were repeated. Forwards of one step call it at the same time.
	Repeated func(step int, why error)
	// Changed, if not nil, sees the sentence about the numerics when they change.
	Changed func(sentence string)
	// State, if not nil, sees the latent after each step, from 1, in the model's
	// space; it must not keep it. An error ends the picture.
	State func(step int, latent []float32) error
	Check *Checking // nil: no step is computed a second time
}

// Shape is that of the request's latent.
func (r Request) Shape() tensor.Shape { return r.Model.Latent.Shape(r.Width, r.Height, r.Frames) }

// Shapes are Shape and those of the latents that are sampled together with it.
func (r Request) Shapes() []tensor.Shape {
	all := []tensor.Shape{r.Shape()}
	if r.Model.JointLatents != nil {
		all = append(all, r.Model.JointLatents(max(1, r.Frames))...)
	}
	return all
}

// Parts are values of all Shapes, which lie one after another, as inputs of a step.
func (r Request) Parts(x []float32) (map[string]arch.Input, error) {
	out := map[string]arch.Input{}
	for k, s := range r.Shapes() {
		n, err := s.Elements()
		if err != nil {
			return nil, err
		}
		if n > int64(len(x)) {
			return nil, fmt.Errorf("%d values are no latent %v", len(x), s)
		}
		out[latentName(k)], x = arch.Input{Shape: s, Values: x[:n]}, x[n:]
	}
	return out, nil
}

// latentName is the input that latent k of those sampled together is.
func latentName(k int) string {
	if k == 0 {
		return "x"
	}
	return fmt.Sprintf("x.%d", k)
}

// Dims are the request in the words of a workload, with the longest of its texts.
func (r Request) Dims() map[string]int64 {
	if r.NeedsNegative() && r.Negative != nil && r.Negative.Tokens() > r.Text.Tokens() {
		return r.dims(*r.Negative)
	}
	return r.dims(r.Text)
}

// dims are those of the forwards with one text.
func (r Request) dims(t Text) map[string]int64 {
	words := map[string]int64{"width": int64(r.Width), "height": int64(r.Height), "text_tokens": t.Tokens(), "batch": 1}
	if r.Model.Video() {
		words["frames"] = int64(max(1, r.Frames))
	}
	for _, in := range t.Inputs {
		switch in.Name {
		case paddingName:
			words["text_padding"] = in.Shape[1]
		case arch.ConnectedText:
			words["text_tokens"], words["connected_tokens"] = 0, in.Shape[1]
		}
	}
	for k, s := range r.Shapes()[1:] {
		told, err := r.Model.graph.InferRequest(map[string]tensor.Shape{latentName(k + 1): s})
		if err == nil { // otherwise the endpoint says what is wrong
			maps.Copy(words, told)
		}
	}
	for i, l := range r.References {
		h, w := Sides(l.Shape)
		words[fmt.Sprintf("ref%d_height", i)] = h * r.Model.Latent.Pixels
		words[fmt.Sprintf("ref%d_width", i)] = w * r.Model.Latent.Pixels
		if i < len(t.Slots) {
			words[arch.TextAfterParam(i)] = t.Tokens() - t.Slots[i]
		}
	}
	if method, _ := r.Model.References.Method(r.RefMethod); method != 0 && len(r.References) > 0 { // Valid reports the error
		words["ref_method"] = method
	}
	if r.masked() {
		words["attention_mask"] = 1
	}
	for word, n := range r.Given.words(r.Model) {
		if _, ok := words[word]; !ok {
			words[word] = n
		}
	}
	return words
}

// masked says whether any branch has an attention mask: then all take one.
func (r Request) masked() bool {
	return r.Text.Mask != nil || r.NeedsNegative() && r.Negative != nil && r.Negative.Mask != nil
}

// NeedsNegative says whether a negative text takes part.
func (r Request) NeedsNegative() bool { return sampling.Config{CFG: r.CFG}.NeedsUncond() }

// MaxShift bounds a request's shift, up and down.
const MaxShift = 10

// Valid returns an error for a request that no deployment could run.
func (r Request) Valid() error {
	_, methodErr := r.Model.References.Method(r.RefMethod)
	switch {
	case r.Width < 1 || r.Height < 1 || r.Width > 1<<16 || r.Height > 1<<16:
		return fmt.Errorf("invalid image size of %dx%d pixels", r.Width, r.Height)
	case r.Frames < 0 || r.Frames > 1<<16:
		return fmt.Errorf("invalid video length of %d frames", r.Frames)
	case r.Frames > 1 && !r.Model.Video():
		return fmt.Errorf("%s makes images, not %d frames: remove --frames", r.Model.Variant, r.Frames)
	case !r.Model.acceptsSides(r.Shape()):
		return fmt.Errorf("%s needs a width and height that are multiples of %d pixels, not %dx%d", r.Model.Variant, r.Model.side(), r.Width, r.Height)
	case math.IsNaN(r.CFG) || math.IsInf(r.CFG, 0):
		return fmt.Errorf("cfg %g is not a valid guidance scale", r.CFG)
	case math.IsNaN(r.Guidance) || math.IsInf(r.Guidance, 0):
		return fmt.Errorf("guidance %g is not a number", r.Guidance)
	case !(math.Abs(r.Shift) <= MaxShift):
		return fmt.Errorf("shift %g is not between -%d and %[2]d", r.Shift, MaxShift)
	case r.Model.Concat.Channels > 0 && r.Given.Beside == nil:
		return fmt.Errorf("%s needs an input image; give --input FILE", r.Model.Variant)
	case r.Model.Concat.Channels == 0 && r.Given.Beside != nil:
		return fmt.Errorf("%s takes no input latent; remove latent_tensor from the --input files", r.Model.Variant)
	case len(r.References) > 0 && methodErr != nil:
		return methodErr
	case r.ParallelSteps && r.Check != nil:
		return errors.New("parallel steps cannot be checked on a second deployment")
	case r.NeedsNegative() && r.Negative == nil:
		return fmt.Errorf("cfg other than 1 needs a negative prompt: tensors %s", r.Model.NegativeNames())
	}
	return nil
}

// Time is where the time of the forwards went, added up over a picture.
type Time struct {
	Compute time.Duration `json:"compute"`
	Hops    time.Duration `json:"hops"`
	Waiting time.Duration `json:"waiting"`
}

// Result is a picture and what it took.
type Result struct {
	Part
	Run    string
	Latent []float32 // in the model's space, all of Request.Shapes
	Shape  tensor.Shape
	Digest string          // BLAKE3 of Latent's bytes, float32 little-endian, row-major
	Steps  []time.Duration // wall-clock time of each; two parallel steps have half of their time each
	Checks []Check
	After  *After // of a pair's second model; nil: it had no step
}

// Median is the median time of a step.
func (r *Result) Median() time.Duration { return median(r.Steps) }

func median(d []time.Duration) time.Duration {
	if len(d) == 0 {
		return 0
	}
	s := slices.Sorted(slices.Values(d))
	return (s[(len(s)-1)/2] + s[len(s)/2]) / 2
}

// Forecast is the plan's time of a step in seconds: of one forward, or of two
// in flight where the picture takes two.
func (r Request) Forecast(p *pb.Plan) float64 {
	if seconds := r.pairsForecast(p); seconds > 0 {
		return seconds
	}
	if r.NeedsNegative() {
		return p.GetForecast().GetPairSeconds()
	}
	return p.GetForecast().GetForwardSeconds()
}

const endTimeout = 5 * time.Second

// Sample generates the image. It ends the run at the endpoint in any case.
func Sample(ctx context.Context, endpoint pb.EndpointClient, r Request) (_ *Result, err error) {
	if err := r.Valid(); err != nil {
		return nil, err
	}
	levels := r.Model.Levels(r.Shift)
	if low, high := levels.Min(), levels.Max(); !(low > 0 && low <= high) {
		return nil, fmt.Errorf("shift %g gives %s no noise levels; it was trained with %g", r.Shift, r.Model.Variant, r.Model.Shift)
	}
	sigmas, err := levels.Sigmas(r.Scheduler, r.Steps)
	if err != nil {
		return nil, err
	}
	s, err := begin(ctx, endpoint, r, levels)
	if err != nil {
		return nil, err
	}
	result := &Result{Run: s.first().run, Part: Part{Plan: s.first().plan}, Shape: r.Shape()}
	defer func() {
		stages, endErr := s.end(ctx)
		if result.Stages = stages; err == nil {
			err = endErr
		}
	}()
	if r.Planned != nil {
		r.Planned(result.Plan)
	}
	if err := s.condition(ctx); err != nil {
		return result, err
	}
	predict, end, err := s.withCheck(ctx, result)
	if err != nil {
		return result, err
	}
	defer func() {
		if endErr := end(); err == nil {
			err = endErr
		}
	}()
	predict, endBoth := s.withSecond(predict, result)
	defer func() {
		if endErr := endBoth(ctx); err == nil {
			err = endErr
		}
	}()
	noise, err := r.noise()
	if err != nil {
		return result, err
	}
	s.sigmas = sigmas
	x := sampling.Start(noise, nil, sigmas[0])
	if err := s.denoise(ctx, x, predict, result); err != nil {
		return result, err
	}
	sampling.Finish(x, sigmas[len(sigmas)-1])
	result.Latent, result.Digest = x, Digest(x)
	result.Part = s.part()
	return result, nil
}

// denoise runs all steps on x, in place, and adds their times to the result.
func (s *session) denoise(ctx context.Context, x []float32, predict sampling.Predict, result *Result) error {
	r, sigmas := s.request, s.sigmas
	schedule, began := r.schedule(sigmas), time.Now()
	var failed error
	config := sampling.Config{Sigmas: sigmas, CFG: r.CFG, OnStep: func(step int, x, _ []float32) {
		took := time.Since(began) - s.checking
		if schedule.StartsPair(step) {
			took /= 2
		} else if schedule.StartsPair(step - 1) {
			took += result.Steps[step-1]
		}
		if s.checking = 0; r.State != nil && failed == nil {
			failed = r.State(step+1, x)
		}
		began = time.Now()
		result.Steps = append(result.Steps, took)
		if r.Stepped != nil {
			r.Stepped(step+1, len(sigmas)-1, took)
		}
	}}
	err := schedule.Euler(ctx, x, config, func(ctx context.Context, step int, sigma float32, x []float32) ([]float32, []float32, error) {
		if failed != nil {
			return nil, nil, failed
		}
		return predict(ctx, step, sigma, x)
	})
	return cmp.Or(failed, err)
}

// noise is drawn for one latent after another from one generator.
func (r Request) noise() ([]float32, error) {
	var out []float32
	g := sampling.NewNoise(r.Seed)
	for _, s := range r.Shapes() {
		n, err := s.Elements()
		if err != nil {
			return nil, err
		}
		part := make([]float32, n)
		g.Fill(part)
		out = append(out, part...)
	}
	return out, nil
}

// Digest is BLAKE3, in hexadecimal, of values as float32 little-endian.
func Digest(latents ...[]float32) string {
	h := blake3.New()
	for _, x := range latents {
		raw := make([]byte, 4*len(x))
		tensor.PutF32(raw, x)
		_, _ = h.Write(raw) // a hash takes every write
	}
	return hex.EncodeToString(h.Sum(nil)[:32])
}

// session is one run. Only predict and forward may be called concurrently.
type session struct {
	endpoint pb.EndpointClient
	request  Request
	name     string
	opened   []*endpointRun // the first is of the request's text; others are of texts of another length, or with references elsewhere
	levels   *sampling.Levels
	sigmas   []float32    // of all steps
	times    tensor.Shape // of the input timestep
	branches []branch

	mu       sync.Mutex // held by count
	history  numerics.History
	numerics string
	plan     *pb.Plan // of the newest answer
	forwards int
	time     Time
	stages   map[string]Time
	computed map[string]int
	checking time.Duration // of the step under way, by another deployment
}

// branch is one text of the run.
type branch struct {
	*endpointRun
	index   uint32
	tensors []*pb.Tensor
}

func (r Request) begin(t Text) *pb.BeginRunRequest {
	return &pb.BeginRunRequest{
		Deployment: r.Deployment, Dims: r.dims(t), LoraStrengths: r.strengths(0), SameNumerics: r.SameNumerics,
		Steps: uint32(r.Steps), Label: strings.ToValidUTF8(r.Label, "\ufffd"),
	}
}

// begin begins a run of the request's deployment. The session must be ended.
func begin(ctx context.Context, endpoint pb.EndpointClient, r Request, levels *sampling.Levels) (*session, error) {
	times, err := tensor.Shape{1}, error(nil)
	if in, ok := r.Model.input(timestepName); ok && r.Model.Step.Inputs == nil {
		times, err = r.Model.shapeOf(in, r.dims(r.Text))
	}
	if err != nil {
		return nil, err
	}
	s := &session{endpoint: endpoint, request: r, name: newRunName(), levels: levels, times: times, stages: map[string]Time{}, computed: map[string]int{}}
	_, err = s.open(ctx, r.Text)
	return s, err
}

// end ends the run, also, and above all, when ctx has ended.
func (s *session) end(ctx context.Context) (stages []*pb.StageStats, failed error) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), endTimeout)
	defer cancel()
	for _, o := range slices.Backward(s.opened) {
		of, err := o.end(ctx)
		stages, failed = of, errors.Join(failed, err)
	}
	return stages, failed
}

// condition sends what all steps have in common.
func (s *session) condition(ctx context.Context) error {
	texts := []Text{s.request.Text}
	if s.request.NeedsNegative() {
		texts = append(texts, *s.request.Negative)
	}
	for _, t := range texts {
		b := branch{endpointRun: s.first(), index: uint32(len(s.branches))}
		if !maps.Equal(s.request.dims(t), s.request.dims(s.request.Text)) {
			var err error
			if b.endpointRun, err = s.open(ctx, t); err != nil {
				return err
			}
		}
		for _, in := range t.Inputs {
			b.tensors = append(b.tensors, f32(in.Name, in.Shape, in.Values))
		}
		if _, ok := s.request.Model.input(guidanceName); ok {
			b.tensors = append(b.tensors, f32(guidanceName, tensor.Shape{1}, []float32{float32(s.request.Guidance)}))
		}
		extra, err := s.request.images(t)
		if err != nil {
			return err
		}
		b.tensors = append(b.tensors, extra...)
		if err = s.retryUntilAnswered(ctx, func() error { _, _, err := b.ready(ctx, b); return err }); err != nil {
			return err
		}
		s.branches = append(s.branches, b)
	}
	return nil
}

// images are the tensors of a branch that come from images, and its mask.
func (r Request) images(t Text) (out []*pb.Tensor, err error) {
	if l := r.Given.Beside; l != nil {
		out = append(out, f32(concatName, l.Shape, l.Values))
	}
	for _, in := range r.Given.Inputs {
		out = append(out, f32(in.Name, in.Shape, in.Values))
	}
	for i, l := range r.References {
		out = append(out, f32(fmt.Sprintf("ref.%d", i), l.Shape, l.Values))
	}
	if !r.masked() {
		return out, nil
	}
	in, ok := r.Model.input(maskName)
	if !ok {
		return nil, fmt.Errorf("%s takes no %s", r.Model.Variant, maskName)
	}
	want, err := r.Model.shapeOf(in, r.dims(t))
	if err != nil {
		return nil, err
	}
	mask, shape := t.Mask, t.MaskShape
	if mask == nil {
		n, err := want.Elements()
		if err != nil {
			return nil, err
		}
		mask, shape = make([]float32, n), want
	}
	if !shape.Equal(want) {
		then := ""
		if len(want) > 2 {
			then = ", then those of the image and of the references"
		}
		return nil, fmt.Errorf("attention_mask is %v, must be %v: %d text tokens%s", shape, want, t.Tokens(), then)
	}
	return append(out, f32(maskName, want, mask)), nil
}

func f32(name string, shape tensor.Shape, values []float32) *pb.Tensor {
	raw := make([]byte, 4*len(values))
	tensor.PutF32(raw, values)
	return &pb.Tensor{Name: name, Dtype: tensor.F32.String(), Shape: shape, Data: raw}
}

// predict runs one step: the forwards of all branches at once.
func (s *session) predict(ctx context.Context, step int, sigma float32, x []float32) (cond, uncond []float32, err error) {
	inputs, err := s.inputs(sigma, x)
	if err != nil {
		return nil, nil, err
	}
	answers := make([]*pb.ForwardResponse, len(s.branches))
	g, gctx := errgroup.WithContext(ctx)
	for i := range s.branches {
		g.Go(func() (err error) {
			answers[i], err = s.forward(gctx, step, i, inputs)
			return err
		})
	}
	if err := g.Wait(); err != nil {
		if ctx.Err() != nil {
			return nil, nil, context.Cause(ctx)
		}
		return nil, nil, err
	}
	outputs := make([][]float32, 2)
	for i, a := range answers {
		if outputs[i], err = values(a.Out, len(x)); err != nil {
			return nil, nil, err
		}
		s.count(step, i, a)
	}
	return outputs[0], outputs[1], nil
}

// inputs are what comes with a step.
func (s *session) inputs(sigma float32, x []float32) ([]*pb.Tensor, error) {
	given, err := s.request.Parts(x)
	if err != nil {
		return nil, err
	}
	frames, err := s.times.Elements()
	if err != nil {
		return nil, err
	}
	given[timestepName] = arch.Input{Shape: s.times, Values: slices.Repeat([]float32{s.levels.Timestep(sigma)}, int(frames))}
	if s.request.Model.Step.Takes(sigmasName) {
		given[sigmasName] = arch.Input{Shape: tensor.Shape{int64(len(s.sigmas))}, Values: s.sigmas}
	}
	made, err := s.request.Model.Step.Make(given)
	if err != nil {
		return nil, err
	}
	var out []*pb.Tensor
	for _, name := range slices.Backward(arch.SortedKeys(made)) { // x before timestep
		out = append(out, f32(name, made[name].Shape, made[name].Values))
	}
	return out, nil
}

// forward sends a forward and retries it while a node or coordinator is replaced.
func (s *session) forward(ctx context.Context, step, i int, inputs []*pb.Tensor) (*pb.ForwardResponse, error) {
	b, p := s.branches[i], retryPolicy{}
	f := &pb.ForwardRequest{Step: uint32(step), Branch: b.index, Tensors: inputs, LoraStrengths: s.request.changing(step)}
	for {
		answer, begun, err := b.forward(ctx, b, f)
		if err == nil && answer.Delay != "" && s.request.Repeated != nil {
			s.request.Repeated(step+1, errors.New(answer.Delay))
		}
		if err == nil || !p.shouldRetry(ctx, begun, err) {
			return answer, err
		}
		if s.request.Repeated != nil {
			s.request.Repeated(step+1, err)
		}
	}
}

func values(t *pb.Tensor, want int) ([]float32, error) {
	if t.GetDtype() != tensor.F32.String() || len(t.GetData()) != 4*want {
		return nil, fmt.Errorf("the endpoint answered %d bytes of %q, want %d values of F32", len(t.GetData()), t.GetDtype(), want)
	}
	out := make([]float32, want)
	return out, tensor.ToF32(out, t.Data, tensor.F32)
}

func (s *session) count(step, branch int, a *pb.ForwardResponse) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.forwards++
	at := numerics.Answer{Step: uint32(step), Branch: s.branches[branch].index, Plan: a.Plan, Pipeline: int(a.Pipeline), Stages: a.Stages}
	before := s.history.Changed()
	s.numerics, s.plan = s.history.Answered(at), a.Plan
	if now := s.history.Changed(); now != before && s.request.Changed != nil {
		s.request.Changed(now)
	}
	var compute, waiting time.Duration
	for i, t := range a.Stages {
		if !slices.ContainsFunc(a.Stages[:i], func(o *pb.StageTiming) bool { return o.Node == t.Node }) {
			s.computed[t.Node]++
		}
		compute += t.Compute.AsDuration()
		waiting += t.Waiting.AsDuration()
		of := s.stages[t.Node]
		of.Compute += t.Compute.AsDuration()
		of.Waiting += t.Waiting.AsDuration()
		s.stages[t.Node] = of
	}
	s.time.Compute += compute
	s.time.Waiting += waiting
	s.time.Hops += max(0, a.Total.AsDuration()-compute-waiting)
}
