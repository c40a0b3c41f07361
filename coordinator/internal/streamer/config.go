// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package streamer

import (
	"cmp"
	"crypto/sha256"
	"math"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/causal"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/sampling"
	"github.com/distorch/distorch/model/streamdemo"
	"github.com/distorch/distorch/model/taehv"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement/planner/streamplan"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	replayExact = "exact"
	replayQuick = "quick"

	maxSteps = streamplan.MaxSteps
	maxChunk = 64 // latent frames
	minFPS   = 0.01
)

var errNoConditioning = invalid("the prompt has no conditioning; give a text or a conditioning")

func invalid(format string, args ...any) error {
	return status.Errorf(codes.InvalidArgument, format, args...)
}

// Model describes a causal model to the sampler.
type Model struct {
	Latent    arch.Latent
	Levels    *sampling.Levels
	Blocks    int
	TextWidth int64
	MaxSide   uint32  // largest width and height, in pixels
	Rate      float64 // frames per second of playback
	IsDemo    bool
	Trained   streamplan.Trained
	// Workload has the defaults of the size, the chunk, the sink, the window and the text's length.
	Workload map[string]int64
}

// Config is a validated request. It is immutable once a Stream has it.
type Config struct {
	Spec *pb.StreamSpec // with the defaults filled in

	model         Model
	text          string
	prompt        *Prompt // nil if the request has no conditioning
	maxTokens     int64
	initial       []float32 // in the model's space
	initialFrames int
	notices       []string
}

// NewConfig validates a request and fills in its defaults. Errors are gRPC's.
func NewConfig(req *pb.StartStreamRequest, m Model) (c *Config, err error) {
	c = &Config{Spec: proto.CloneOf(req.Spec), model: m, text: req.Prompt.GetText(), maxTokens: m.Workload["text_tokens"]}
	if shape := req.InitialLatent.GetShape(); len(shape) == 5 {
		c.Spec.Height = cmp.Or(c.Spec.Height, uint32(shape[3]*m.Latent.Pixels))
		c.Spec.Width = cmp.Or(c.Spec.Width, uint32(shape[4]*m.Latent.Pixels))
	}
	c.fillDefaults()
	if err := cmp.Or(checkSigmas(c.Spec.Sigmas), c.checkSpec()); err != nil {
		return nil, err
	}
	c.notices = c.describeSettings(req.Spec)
	if t := req.Prompt.GetContext(); t != nil {
		if len(t.Shape) == 3 && c.Spec.Deployment == "" {
			c.maxTokens = t.Shape[1]
		}
		if c.prompt, err = c.checkPrompt(req.Prompt); err != nil {
			return nil, err
		}
	}
	if req.InitialLatent != nil {
		err = c.setInitialLatent(req.InitialLatent)
	}
	return c, err
}

func (c *Config) fillDefaults() {
	s, w := c.Spec, c.model.Workload
	s.Width, s.Height = cmp.Or(s.Width, uint32(w["width"]), 832), cmp.Or(s.Height, uint32(w["height"]), 480)
	s.Chunk = cmp.Or(s.Chunk, uint32(ceilDiv(int(w["frames"]), taehv.FramesPerLatent)), 1)
	s.Sink, s.Window = cmp.Or(s.Sink, new(uint32(w[causal.Sink]))), cmp.Or(s.Window, uint32(w[causal.Window]))
	s.Cfg, s.Replay = cmp.Or(s.Cfg, 1), cmp.Or(s.Replay, replayExact)
	if len(s.Sigmas) == 0 {
		s.Sigmas = streamplan.DefaultSigmas()
		if c.model.IsDemo {
			s.Sigmas = streamdemo.Sigmas()
		} else if c.model.Trained.Sigmas != nil {
			s.Sigmas = c.model.Trained.Sigmas
		}
	}
}

func (c *Config) checkSpec() error {
	s, patch := c.Spec, uint32(2*c.model.Latent.Pixels)
	switch {
	case s.Cfg != 1:
		return invalid("cfg is %v, but a causal model supports no guidance; use cfg 1", s.Cfg)
	case s.Width%patch != 0 || s.Height%patch != 0 || max(s.Width, s.Height) > c.model.MaxSide:
		return invalid("the size is %dx%d; use a width and a height that are multiples of %d, up to %d", s.Width, s.Height, patch, c.model.MaxSide)
	case s.Chunk > maxChunk:
		return invalid("chunk is %d; use 1 to %d latent frames", s.Chunk, maxChunk)
	case s.GetSink() > graph.MaxSink:
		return invalid("sink is %d; use 0 to %d latent frames", s.GetSink(), graph.MaxSink)
	case s.Window > graph.MaxWindow:
		return invalid("window is %d; use %d to %d latent frames", s.Window, s.Chunk, graph.MaxWindow)
	case s.Window < s.Chunk:
		return invalid("window is %d, and must hold a chunk; use at least %d latent frames", s.Window, s.Chunk)
	case s.Replay != replayExact && s.Replay != replayQuick:
		return invalid("replay is %.40q; use exact or quick", s.Replay)
	case s.MaxFps != 0 && (s.MaxFps < minFPS || isNotFinite(s.MaxFps)):
		return invalid("max_fps is %v; use at least %v, or 0 for no limit", s.MaxFps, minFPS)
	case s.Standby && s.StepPipeline:
		return invalid("a standby would repeat every forward of the step pipeline; use only one of the two")
	}
	return nil
}

func checkSigmas(sigmas []float32) error {
	if n := len(sigmas); n < 2 || n > maxSteps+1 {
		return invalid("sigmas has %d values; give 2 to %d, such as 1,0.5,0", n, maxSteps+1)
	}
	if last := sigmas[len(sigmas)-1]; last != 0 {
		return invalid("sigmas must end at 0, because later chunks read a clean one; add 0 after %v", last)
	}
	for i, sigma := range sigmas[:len(sigmas)-1] {
		if !(sigma <= 1 && sigma > sigmas[i+1]) {
			return invalid("sigmas are %v; give values that fall from at most 1 to 0", sigmas)
		}
	}
	return nil
}

func (c *Config) checkPrompt(p *pb.StreamPrompt) (*Prompt, error) {
	t := p.GetContext()
	switch {
	case t == nil:
		return nil, errNoConditioning
	case len(t.Shape) != 3 || t.Shape[0] != 1 || t.Shape[1] < 1 || t.Shape[2] != c.model.TextWidth:
		return nil, invalid("the conditioning has the shape %v, and model %s needs [1, tokens, %d]; use this model's text encoder", shortShape(t), c.Spec.Model, c.model.TextWidth)
	case t.Shape[1] > c.maxTokens:
		return nil, invalid("the conditioning has %d tokens, and the stream has memory for %d; shorten the prompt, or start a stream with it", t.Shape[1], c.maxTokens)
	}
	if _, err := readValues("the conditioning", t); err != nil {
		return nil, err
	}
	return &Prompt{p.Text, &pb.Tensor{Name: "context", Dtype: t.Dtype, Shape: t.Shape, Data: t.Data}, sha256.Sum256(t.Data)}, nil
}

func (c *Config) setInitialLatent(t *pb.Tensor) (err error) {
	limit, want := min(maxChunk, int64(c.Spec.GetSink())+int64(c.Spec.Window)), c.Shape(1)
	if len(t.Shape) != 5 || t.Shape[2] < 1 || t.Shape[2] > limit || !slices.Equal(t.Shape, c.Shape(int(t.Shape[2]))) {
		return invalid("the initial latent has the shape %v, and must have [1, %d, frames, %d, %d] with 1 to %d frames; encode an image of %dx%d with this model's VAE",
			shortShape(t), want[1], want[3], want[4], limit, c.Spec.Width, c.Spec.Height)
	}
	if c.initial, err = readValues("the initial latent", t); err != nil {
		return err
	}
	c.initialFrames = int(t.Shape[2])
	c.model.Latent.FromVAE(1, c.initial)
	return nil
}

// shortShape bounds a client's shape for an error message.
func shortShape(t *pb.Tensor) []int64 { return t.Shape[:min(len(t.Shape), 8)] }

// readValues returns the values of an F32 tensor, which must be finite.
func readValues(name string, t *pb.Tensor) ([]float32, error) {
	bytes := 4.0 // a float, so that the product cannot overflow
	for _, n := range t.Shape {
		bytes *= float64(n)
	}
	values := make([]float32, len(t.Data)/4)
	if t.Dtype != "F32" || bytes != float64(len(t.Data)) || tensor.ToF32(values, t.Data, tensor.F32) != nil {
		return nil, invalid("%s has %d bytes of %.10q; send %.0f bytes of F32", name, len(t.Data), t.Dtype, bytes)
	}
	if slices.ContainsFunc(values, isNotFinite) {
		return nil, invalid("%s contains NaN or infinity; encode it again", name)
	}
	return values, nil
}

func isNotFinite(v float32) bool { return math.IsNaN(float64(v)) || math.IsInf(float64(v), 0) }

// IsQuick reports whether a lost cache is rebuilt from the window alone.
func (c *Config) IsQuick() bool { return c.Spec.Replay == replayQuick }

// Steps returns the number of denoising steps of a chunk.
func (c *Config) Steps() int { return len(c.Spec.Sigmas) - 1 }

// Caches returns the number of the model's caches, without a standby's.
func (c *Config) Caches() int {
	if c.Spec.StepPipeline {
		return c.Steps()
	}
	return 1
}

// Shape returns the shape of x for a number of latent frames.
func (c *Config) Shape(frames int) []int64 {
	return c.model.Latent.Shape(int(c.Spec.Width), int(c.Spec.Height), frames*taehv.FramesPerLatent)
}

// Words returns the request of a forward.
func (c *Config) Words(in Input) map[string]int64 {
	if in.Prompt == nil {
		return c.decoderWords(in.Frames)
	}
	return c.modelWords(in.Frames, in.Prompt.Context.Shape[1])
}

// Workloads returns the largest requests of the model and of the decoder.
func (c *Config) Workloads() (model, decoder map[string]int64) {
	frames := max(int(c.Spec.Chunk), c.initialFrames)
	return c.modelWords(frames, c.maxTokens), c.decoderWords(frames)
}

func (c *Config) decoderWords(frames int) map[string]int64 {
	return map[string]int64{"width": int64(c.Spec.Width), "height": int64(c.Spec.Height), "frames": int64(frames * taehv.FramesPerLatent), "batch": 1, causal.Caches: 1}
}

func (c *Config) modelWords(frames int, tokens int64) map[string]int64 {
	words := c.decoderWords(frames)
	words["text_tokens"], words[causal.Sink], words[causal.Window] = tokens, int64(c.Spec.GetSink()), int64(c.Spec.Window)
	return words
}
