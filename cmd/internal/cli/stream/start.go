// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stream

import (
	"cmp"
	"errors"
	"fmt"
	"path/filepath"

	"github.com/spf13/cobra"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/deployspec"
	"github.com/distorch/distorch/cmd/internal/cli/help"
	"github.com/distorch/distorch/cmd/internal/sampler"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/streamdemo"
	"github.com/distorch/distorch/placement/planner/streamplan"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// PlaybackFPS is the frame rate of WAN 2.1 and of the demo.
const PlaybackFPS = streamplan.PlaybackFPS

type startFlags struct {
	spec                     pb.StreamSpec
	sink                     uint32
	loras                    []string
	loraMode, prompt, latent string
	conditioning, out        *string
}

func newStart(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "stream",
		Short: "Generate a video with a causal model, and watch it live",
		Long: `Starts a stream: a video that a causal WAN generates chunk by chunk. Each line that
you type is the prompt from the next chunk on. The line @FILE reads a conditioning
file instead. Ctrl-C stops the stream and prints a summary.

Without --out, the terminal shows a preview. With --out or --frames, sampling waits
until this command has every frame, and the summary has their digest. To play or
compress the video, pipe "--out -" into "ffplay -" or "ffmpeg -i - video.mp4".

A published model is recognised by its file's name, and gets the chunk, sink, window
and sigmas that it was trained with. The command prints these or the assumed ones.

The built-in toy stream-demo takes a colour and a direction as its prompt. Other
models need a ComfyUI worker to encode text, or --conditioning.`,
		Example: `# Watch the toy, and type prompts such as "blue up".
distorch stream --model stream-demo

# Save five seconds of a real model, with its steps divided among the PCs.
distorch stream --model self_forcing_dmd --prompt "a fox in the snow" \
  --frames 81 --step-pipeline --out fox.y4m`,
		Args: func(cmd *cobra.Command, args []string) error {
			if len(args) > 0 {
				return fmt.Errorf("%w; a model is named with --model", cmdutil.UnknownCommand(cmd, args[0]))
			}
			return nil
		},
	}
	f, format := addStartFlags(cmd), cmdutil.AddOutputFlag(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		request, err := f.request(cmd)
		if err != nil {
			return cmdutil.UsageError(err)
		}
		o, err := env.Connect(cmd)
		if err != nil {
			return err
		}
		defer o.Disconnect()
		files := &pb.DeploymentSpec{Model: f.spec.Model, With: f.spec.Decoder, Loras: f.spec.Loras}
		if err := deployspec.ResolveModels(cmd, o, files); err != nil {
			return err
		}
		f.spec.Model, f.spec.Decoder = files.Model, files.With
		p := &Player{Env: env, Client: o, Format: *format}
		return p.withVideo(*f.out, func() error { return p.Start(cmd.Context(), request) })
	}
	return cmd
}

func addStartFlags(cmd *cobra.Command) *startFlags {
	f := &startFlags{conditioning: addConditioningFlag(cmd), out: addOutFlag(cmd)}
	flags, s := cmd.Flags(), &f.spec
	flags.StringVar(&s.Model, "model", "", "causal WAN `file`, by name, id or path, or stream-demo")
	flags.StringVar(&s.Deployment, "deployment", "", "`name` of a deployment to sample on, instead of --model")
	flags.StringVar(&s.Decoder, "decoder", "", "TAEHV `file`, by name, id or path (default: the only taew or lighttaew that fits)")
	flags.StringVar(&s.Name, "name", "", "`name` of the stream (default: stream-1, stream-2, ...)")
	flags.BoolVar(&s.Causal, "causal", false, "treat the model as causal although its file lacks the metadata")
	flags.StringVar(&f.prompt, "prompt", "", "first prompt, as `text`; with --conditioning only a label")
	flags.StringVar(&s.TextEncoder, "text-encoder", "", "`file` with which a ComfyUI worker encodes prompts")
	flags.StringVar(&f.latent, "initial-latent", "", "continue from the frames in this `file` of ComfyUI's SaveLatent")
	flags.Uint32Var(&s.Width, "width", 0, "width in `pixels` (default: the model's)")
	flags.Uint32Var(&s.Height, "height", 0, "height in `pixels` (default: the model's)")
	flags.Uint64Var(&s.Frames, "frames", 0, "end after this `number` of video frames (default: never)")
	flags.Uint32Var(&s.Chunk, "chunk", 0, "latent `frames` per forward, each of 4 video frames (default: as trained, or 1)")
	flags.Uint32Var(&f.sink, "sink", 0, "first latent `frames` that stay in the cache (default: as trained, or 3)")
	flags.Uint32Var(&s.Window, "window", 0, "latest latent `frames` in the cache (default: as trained, or 9)")
	flags.Float32SliceVar(&s.Sigmas, "sigmas", nil, "noise `levels` that end at 0, such as 1,0.5,0 (default: as trained, or four steps)")
	flags.Float32Var(&s.Cfg, "cfg", 1, "guidance `scale`; causal models support only 1")
	flags.Uint64Var(&s.Seed, "seed", 0, "`seed` of the noise")
	flags.StringVar(&s.Dtype, "dtype", "", "data `type` to compute in: f32, bf16 or f16")
	flags.StringArrayVar(&f.loras, "lora", nil, "apply a LoRA, as `file[:strength]`; repeatable")
	flags.StringVar(&f.loraMode, "lora-mode", string(lora.Add), "`mode` of applying LoRAs: add or merge")
	flags.BoolVar(&s.StepPipeline, "step-pipeline", false, "give each step its own cache, so that PCs sample at once; changes the frames")
	flags.StringVar(&s.Replay, "replay", "exact", "`mode` of rebuilding a lost cache: exact, or quick, which can change the frames")
	flags.BoolVar(&s.Standby, "standby", false, "keep a copy of the cache on a second node")
	flags.Float32Var(&s.MaxFps, "max-fps", 0, fmt.Sprintf("highest frame `rate`, or 0 for no limit (default: 0 with --out or --frames, otherwise %d)", PlaybackFPS))
	help.Advanced(flags, "deployment", "chunk", "sink", "window", "sigmas", "cfg", "dtype", "lora-mode")
	return f
}

// request reads the files that the flags name. The coordinator validates the values.
func (f *startFlags) request(cmd *cobra.Command) (r *pb.StartStreamRequest, err error) {
	r = &pb.StartStreamRequest{Spec: &f.spec, Record: *f.out != "" || f.spec.Frames > 0}
	if (f.spec.Model == "") == (f.spec.Deployment == "") {
		return nil, errors.New("give either --model or --deployment; --model stream-demo is a built-in toy")
	}
	if f.prompt == "" && *f.conditioning == "" {
		if !streamdemo.IsModel(f.spec.Model) {
			return nil, errors.New("a stream needs a first prompt; give --prompt or --conditioning")
		}
		f.prompt = streamdemo.Prompt
	}
	if cmd.Flags().Changed("sink") {
		f.spec.Sink = &f.sink
	}
	if !cmd.Flags().Changed("max-fps") && !r.Record {
		f.spec.MaxFps = PlaybackFPS
	}
	if f.spec.Loras, err = deployspec.ParseLoRAs(f.loras, f.loraMode); err != nil {
		return nil, err
	}
	if f.latent != "" {
		if r.InitialLatent, err = sampler.ReadTensor(f.latent, "latent_tensor", 5); err != nil {
			return nil, fmt.Errorf("--initial-latent: %w", err)
		}
	}
	r.Prompt, err = readPrompt(f.prompt, *f.conditioning)
	return r, err
}

// readPrompt returns a prompt of text, or of a conditioning file if path is not empty.
func readPrompt(text, path string) (*pb.StreamPrompt, error) {
	if path == "" {
		return &pb.StreamPrompt{Text: text}, nil
	}
	context, err := sampler.ReadTensor(path, "context", 3)
	if err != nil {
		return nil, cmdutil.UsageError(fmt.Errorf("conditioning: %w", err))
	}
	return &pb.StreamPrompt{Text: cmp.Or(text, filepath.Base(path)), Context: context}, nil
}
