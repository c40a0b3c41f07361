// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package run

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/deployspec"
	"github.com/distorch/distorch/cmd/internal/cli/help"
	"github.com/distorch/distorch/cmd/internal/cli/planview"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/cmd/internal/sampler"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/sampling"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// runFlags are the flags of `distorch run`.
type runFlags struct {
	prompt, conditioning string
	seed                 uint64
	steps, repeat, count int
	cfg, guidance, shift float64
	width, height        int
	frames               int
	scheduler            string
	out, saveLatent      string
	saveSteps            string
	checkEvery           int
	compare, inPlace     bool
	parallelSteps        bool
	references, inputs   []string
	refMethod            string
	loras                []string
	failover             string // value of --failover-numerics
	precision            string // value of --precision; empty: not given
	stateBits            string // value of --state-bits; empty: not given
	comfy                comfyFlags
	encoded              string // file of the text that --comfy encoded
}

const runHelp = `Generates an image or video with a deployment. If no deployment has that name but a
model does, the model is deployed first and stays loaded. The sampler is Euler, and
a seed gives the same noise as in ComfyUI. The command prints the plan and its
forecast first. At the end it prints the measured time, the work of each node, and
the BLAKE3 digest of the final latent.

This command runs only the diffusion model on the cluster. With --comfy, a running
ComfyUI encodes the prompt and decodes the result with its own text encoder and VAE.
The demo model needs no ComfyUI, and takes five words such as "large red circle on
blue". If you name no file and do not ask for JSON, the result goes to
DEPLOYMENT.latent (DEPLOYMENT.png for the demo model), with a number if that file
exists.

The size can be at most the deployment's workload. Width and height are rounded up
to whole latent cells of 8, 16 or 32 pixels, and frames are rounded down. With
--count, as many images run at once as keep all pipelines busy, and --out fox.png
writes fox-1.png, fox-2.png and so on.

If a node or a coordinator is lost, the step is computed again and the command
prints why it takes longer. At the start it waits three times --timeout for a
coordinator. In a deployment of two models, the second takes over below the noise
level that the pair was trained for.

The files are in safetensors format, with these tensors:

  conditioning  Written by the node Save Conditioning (distorch). It has context
                [1,tokens,width] and, for some models, y [1,width]. With CFG it
                also has negative.context and negative.y. It may have
                attention_mask [1,S,S], which needs mask=1 in the workload. For
                Qwen-Image 2.1, image_slots gives the text row before which each
                reference goes; by default they follow the text.
  reference     latent_tensor, as ComfyUI's SaveLatent writes it. The workload
                needs ref=WxH for each reference.
  input         latent_tensor, and other inputs by name. For FLUX.1 Fill, mask
                [1,1,height,width] is 1 where the image is repainted. For image
                to video, mask [1,1,T,H,W] is 0 for the given frames.
  saved latent  latent, in the model's space, from which the digest is computed,
                and latent_tensor, which ComfyUI's LoadLatent reads.

With --check-every, the whole model is also loaded on one device until the run ends.
With state bits, it is loaded once more without them, to show their effect.
The exit code is 1 if results differ that must be identical, and 4 if the model fits
on no single device.`

func newRun(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "run DEPLOYMENT",
		Short: "Generate an image or video",
		Long:  runHelp + compareHelp,
		Example: `# Try the built-in demo model, which needs no ComfyUI.
distorch run distorch_demo --prompt "large red circle on blue" --out red.png

# Generate four images. A running ComfyUI encodes and decodes them.
distorch run flux --comfy http://127.0.0.1:8188 \
  --prompt "a red fox in the snow" --count 4 --out fox.png`,
		Args: cmdutil.Args(1, "DEPLOYMENT"),
	}
	var f runFlags
	f.add(cmd)
	cmdutil.AddClientFlags(cmd)
	format := cmdutil.AddOutputFlag(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if err := f.check(); err != nil {
			return cmdutil.UsageError(err)
		}
		if cmd.Flags().Changed("reference-method") && len(f.references) == 0 {
			return cmdutil.UsageError(errors.New("--reference-method needs a --reference"))
		}
		o, err := connectWithRetry(env, cmd)
		if err != nil {
			return err
		}
		defer o.Disconnect()
		defer func() {
			if f.encoded != "" {
				_ = os.Remove(f.encoded) //nolint:errcheck // it is in the folder for such files
			}
		}()
		if f.compare {
			return compareWithExact(env, cmd, o, args[0], &f, *format)
		}
		return sample(env, cmd, o, args[0], &f, *format)
	}
	return cmd
}

func (f *runFlags) add(cmd *cobra.Command) {
	flags := cmd.Flags()
	flags.StringVar(&f.prompt, "prompt", "", "the prompt `text`; it needs --comfy, except for the demo model")
	f.comfy.add(cmd)
	flags.StringVar(&f.conditioning, "conditioning", "", "safetensors `file` with an encoded prompt, instead of --prompt")
	flags.Uint64Var(&f.seed, "seed", 0, "seed of the noise, as in ComfyUI")
	flags.IntVar(&f.steps, "steps", 20, "number of sampler steps")
	flags.BoolVar(&f.parallelSteps, "parallel-steps", false, "compute two steps at once on two replicas, over any network; it changes the output slightly")
	flags.BoolVar(&f.compare, "compare", false, "render exactly and with --state-bits or --parallel-steps, and compare the images and the times")
	flags.BoolVar(&f.inPlace, "in-place", false, "with --compare: allow changing the deployment's output for all its clients meanwhile")
	flags.Float64Var(&f.cfg, "cfg", 1, "classifier-free guidance (CFG) `scale`; 1 ignores the negative prompt")
	flags.Float64Var(&f.guidance, "guidance", 3.5, "guidance `value` for models that take one; Chroma uses 0 unless it is given")
	flags.Float64Var(&f.shift, "shift", 0, "shift of the noise levels, for models that were trained with a shift `value` (default: the model's own, such as 1.15)")
	flags.IntVar(&f.width, "width", 0, "width in pixels (default: the deployment's)")
	flags.IntVar(&f.height, "height", 0, "height in pixels (default: the deployment's)")
	flags.IntVar(&f.frames, "frames", 0, "number of frames of a video (default: the deployment's)")
	flags.StringVar(&f.scheduler, "scheduler", string(sampling.Simple), "`name` of the noise schedule, as in ComfyUI")
	flags.StringVar(&f.out, "out", "", "write the result to this .png, .jpg or .mp4 `file`; it needs --comfy, except for the demo model")
	flags.StringVar(&f.saveLatent, "save-latent", "", "write the final latent to this `file`")
	flags.StringVar(&f.saveSteps, "save-steps", "", "write the latent of each step to this new or empty `folder`")
	flags.IntVar(&f.checkEvery, "check-every", 0, "also compute every `N`th step on a single device, and compare the results")
	flags.StringArrayVar(&f.references, "reference", nil, "`file` with a reference latent, for models that take them; repeatable")
	flags.StringVar(&f.refMethod, "reference-method", "", "`method` of positioning references: "+strings.Join(families.ReferenceMethods(), ", ")+" (default: the model's own)")
	flags.StringArrayVar(&f.inputs, "input", nil, "`file` with other image or video inputs, such as a latent and a mask for inpainting; repeatable")
	flags.StringArrayVar(&f.loras, "lora", nil, "set one of the deployment's LoRAs for this run, as `name:strength`; name:first:last changes it from the first step to the last; repeatable")
	flags.StringVar(&f.failover, "failover-numerics", failoverAny, "`rule` when a node is lost: any continues and reports from which step the result may differ; same waits for a plan that gives an identical result")
	flags.StringVar(&f.precision, "precision", "", deployspec.PrecisionHelp+" (default: the deployment's, or exact for a model that is not deployed yet)")
	flags.StringVar(&f.stateBits, "state-bits", "", deployspec.StateBitsHelp+" (default: the deployment's, or 0 for a model that is not deployed yet)")
	flags.IntVar(&f.count, "count", 1, "number of images, with consecutive seeds from --seed")
	flags.IntVar(&f.repeat, "repeat", 1, "generate the same image this many times, and fail if the results differ")
	help.Advanced(flags, "clip", "vae", "conditioning", "shift", "scheduler", "save-latent", "save-steps", "check-every", "reference", "reference-method", "input", "failover-numerics", "state-bits", "repeat")
}

// maxWeight bounds cfg and guidance. Far smaller values already give only noise.
const maxWeight = 1000.0

// check checks what can be checked without a coordinator.
func (f *runFlags) check() error {
	switch {
	case f.prompt == "" && f.conditioning == "":
		return errors.New("the prompt is missing: give --prompt (with --comfy, except for the demo model) or --conditioning")
	case f.prompt != "" && f.conditioning != "":
		return errors.New("--prompt and --conditioning are both given; use one")
	case f.steps < 1 || f.steps > 10_000:
		return fmt.Errorf("--steps %d: want 1 to 10000", f.steps)
	case f.checkEvery < 0:
		return fmt.Errorf("--check-every %d: want 1 for every step, or more; 0 for none", f.checkEvery)
	case f.checkEvery > f.steps:
		return fmt.Errorf("--check-every %d: with --steps %d, no step would be checked", f.checkEvery, f.steps)
	case f.checkEvery > 0 && f.parallelSteps:
		return errors.New("--check-every checks one step at a time; remove --parallel-steps")
	case f.repeat < 1:
		return fmt.Errorf("--repeat %d: want 1 or more", f.repeat)
	case !(f.cfg >= 0 && f.cfg <= maxWeight):
		return fmt.Errorf("--cfg %g: want 0 to %g", f.cfg, maxWeight)
	case !(f.guidance >= 0 && f.guidance <= maxWeight):
		return fmt.Errorf("--guidance %g: want 0 to %g", f.guidance, maxWeight)
	case !(math.Abs(f.shift) <= sampler.MaxShift):
		return fmt.Errorf("--shift %g: want -%d to %[2]d", f.shift, sampler.MaxShift)
	case f.width < 0 || f.height < 0 || f.width > 1<<16 || f.height > 1<<16:
		return fmt.Errorf("--width %d --height %d: want 1 to %d pixels, or 0", f.width, f.height, 1<<16)
	}
	if f.frames < 0 || f.frames > 1<<16 {
		return fmt.Errorf("--frames %d: want 1 to %d, or 0", f.frames, 1<<16)
	}
	if f.refMethod != "" && !slices.Contains(families.ReferenceMethods(), f.refMethod) {
		return fmt.Errorf("--reference-method %q: want one of %s", f.refMethod, strings.Join(families.ReferenceMethods(), ", "))
	}
	if err := errors.Join(f.comfy.check(f.prompt), f.checkCount(), f.checkCompare()); err != nil {
		return err
	}
	if _, err := deployspec.Precision(f.precision); err != nil {
		return err
	}
	if _, err := deployspec.StateBits(f.stateBits); err != nil {
		return err
	}
	if err := cmdutil.CheckChoice("failover-numerics", f.failover); err != nil {
		return err
	}
	return cmdutil.CheckChoice("scheduler", f.scheduler)
}

// Values of --failover-numerics.
const (
	failoverAny  = "any"
	failoverSame = "same"
)

// sample generates the image that the flags ask for.
func sample(env *cmdutil.Env, cmd *cobra.Command, o *cmdutil.Client, deployment string, f *runFlags, format output.Format) (err error) {
	request, status, err := f.admittedRequest(cmd, o, deployment)
	if err != nil {
		return err
	}
	if f.count > 1 {
		return sampleBatch(env, cmd, o, status, request, f, format)
	}
	files, chosen, err := f.prepare(cmd.Context(), cmd.ErrOrStderr(), request, format == output.Table)
	if err != nil {
		return err
	}
	defer files.abort()
	if err := f.checkDecodable(cmd.Context(), request); err != nil {
		return err
	}
	progress := output.NewProgress(env.Stderr)
	defer progress.Done()
	if request.State, err = f.stepFiles(cmd.Context(), request); err != nil {
		return err
	}
	var one *referenceDeployment
	if f.checkEvery > 0 {
		if one, err = deployReference(cmd.Context(), o, status, request, progress); err != nil {
			return err
		}
		defer func() { err = errors.Join(err, one.end()) }()
		request.Check = one.checking(f.checkEvery)
	}
	var printing error
	planned := format != output.Table
	request.Planned = func(p *pb.Plan) {
		if !planned {
			planned, printing = true, planview.New(p).Write(env.Stdout)
		}
	}
	views := []*Report{}
	var last *sampler.Result
	var broken error
	for range f.repeat {
		end := monitorDelays(cmd.Context(), o, &request, progress)
		result, err := sampler.Sample(cmd.Context(), o.Endpoint, request)
		end()
		progress.Done()
		if err := errors.Join(err, printing); err != nil {
			return cmdutil.FromRPC("", err)
		}
		if last != nil && last.Digest != result.Digest {
			return fmt.Errorf("deployment %s: the same request gave two different images: digest %s, then %s", deployment, last.Digest, result.Digest)
		}
		last, request.State = result, nil
		v := NewReport(request, result)
		if one != nil {
			v.Check = newCheckView(f.checkEvery, one, result)
			o.SubmitQuality(cmd.Context(), v.Check.measurement(deployment))
			if !v.Check.EqualBits {
				broken = errors.Join(broken, v.Check.mismatchError(deployment, describeSuspectFiles(cmd.Context(), o, result.Plan, v.Check.Node)))
			}
		}
		views = append(views, v)
		if format == output.Table {
			if err := v.write(env.Stdout); err != nil {
				return err
			}
		}
	}
	if err := files.commit(cmd.Context(), f, request, last); err != nil {
		return err
	}
	reportResult(cmd.ErrOrStderr(), chosen, last)
	if format != output.Table {
		if err := output.Write(env.Stdout, format, views); err != nil {
			return err
		}
	}
	return broken
}

// admittedRequest finds the deployment and returns a valid request whose size the deployment accepts.
func (f *runFlags) admittedRequest(cmd *cobra.Command, o *cmdutil.Client, deployment string) (r sampler.Request, d *pb.DeploymentStatus, err error) {
	if d, err = f.findOrDeploy(cmd, o, deployment); err != nil {
		return r, nil, err
	}
	if r, err = f.build(cmd, o, d); err != nil {
		return r, nil, err
	}
	if err := cmp.Or(checkWorkload(d.GetSpec(), r), cmdutil.UsageError(r.Valid())); err != nil {
		return r, nil, err
	}
	if warning := parallelStepsWarning(r, d); warning != "" {
		fmt.Fprintln(cmd.ErrOrStderr(), "distorch:", warning)
	}
	return r, d, admit(cmd.Context(), o, d.GetSpec(), r)
}

// build converts the flags to a request.
func (f *runFlags) build(cmd *cobra.Command, o *cmdutil.Client, d *pb.DeploymentStatus) (sampler.Request, error) {
	var none sampler.Request
	spec := d.GetSpec()
	model, err := findModel(cmd, o, d)
	if err != nil {
		return none, err
	}
	strengths, err := runStrengths(cmd, o, withPairLoRAs(d), f.loras)
	if err != nil {
		return none, err
	}
	second, err := f.second(d, model, strengths)
	if err != nil {
		return none, err
	}
	r := sampler.Request{
		LoRAs: filterLoRAs(strengths, spec), Second: second,
		Deployment: spec.GetName(), Model: model, Seed: f.seed, Steps: f.steps, Label: f.prompt, ParallelSteps: f.parallelSteps,
		SameNumerics: f.failover == failoverSame, CFG: f.cfg, Guidance: f.guidance, Scheduler: sampling.Scheduler(f.scheduler), Shift: f.shift,
	}
	dims := spec.GetWorkload().GetDims()
	r.Width, r.Height, r.Frames = cmp.Or(f.width, int(dims["width"])), cmp.Or(f.height, int(dims["height"])), cmp.Or(f.frames, int(dims["frames"]))
	if !cmd.Flags().Changed("shift") {
		r.Shift = model.Shift
	}
	if model.Unguided && !cmd.Flags().Changed("guidance") {
		r.Guidance = 0
	}
	cell := model.Latent.Pixels
	if h, w := sampler.Sides(r.Shape()); w*cell != int64(r.Width) || h*cell != int64(r.Height) {
		fmt.Fprintf(cmd.ErrOrStderr(), "distorch: %dx%d pixels become %dx%d: the size must be a multiple of %[5]d\n", r.Width, r.Height, w*cell, h*cell, cell)
	}
	if n := int(model.Latent.Frames); model.Video() && r.Frames > 1 && (r.Frames-1)%n != 0 {
		whole := (r.Frames-1)/n*n + 1
		fmt.Fprintf(cmd.ErrOrStderr(), "distorch: %d frames become %d: the number must be a multiple of %d, plus 1\n", r.Frames, whole, n)
	}
	if err := f.readPrompt(cmd.Context(), &r); err != nil {
		return none, err
	}
	if err := f.readImageInputs(&r); err != nil {
		return none, err
	}
	if warning := r.DropIgnoredReferences(); warning != "" {
		fmt.Fprintln(cmd.ErrOrStderr(), "distorch:", warning)
	}
	return r, nil
}

// second returns the settings for the second model of a pair, or nil if there is none.
func (f *runFlags) second(d *pb.DeploymentStatus, model sampler.Model, strengths []sampler.LoRA) (*sampler.Second, error) {
	s, name := d.GetSecond(), d.GetSpec().GetName()
	switch {
	case s == nil:
		return nil, nil
	case model.Experts == nil:
		return nil, cmdutil.InfeasibleError(fmt.Errorf("deployment %s: this distorch does not know when the second model of %s takes over; install a newer one", name, model.Variant))
	case !s.Ready:
		return nil, fmt.Errorf("deployment %s is not ready: %s", s.GetSpec().GetName(), s.Message)
	case f.checkEvery > 0:
		return nil, cmdutil.UsageError(fmt.Errorf("--check-every: deployment %s has two models, but only one can be checked; deploy that model by itself", name))
	}
	return &sampler.Second{Deployment: s.GetSpec().GetName(), Boundary: model.Experts.Boundary, LoRAs: filterLoRAs(strengths, s.GetSpec())}, nil
}

// withPairLoRAs is a deployment's spec with the LoRAs of both models of a pair.
func withPairLoRAs(d *pb.DeploymentStatus) *pb.DeploymentSpec {
	spec := proto.CloneOf(d.GetSpec())
	for _, l := range d.GetSecond().GetSpec().GetLoras() {
		if !slices.ContainsFunc(spec.Loras, func(x *pb.LoRA) bool { return x.Id == l.Id }) {
			spec.Loras = append(spec.Loras, l)
		}
	}
	return spec
}

// filterLoRAs returns the strengths of those LoRAs that a deployment has.
func filterLoRAs(all []sampler.LoRA, spec *pb.DeploymentSpec) []sampler.LoRA {
	return slices.DeleteFunc(slices.Clone(all), func(l sampler.LoRA) bool {
		return !slices.ContainsFunc(spec.GetLoras(), func(x *pb.LoRA) bool { return x.Id == l.ID })
	})
}

// checkWorkload rejects references and masks for which the deployment has reserved no
// memory. The error names the workload that is needed.
func checkWorkload(spec *pb.DeploymentSpec, r sampler.Request) error {
	placed := spec.GetWorkload().GetDims()
	more := missingDimensions(r, placed)
	if len(more) == 0 || r.Model.Fits(placed, r.Dims()) {
		return nil
	}
	needed := maps.Clone(placed)
	maps.Copy(needed, more)
	return cmdutil.UsageError(fmt.Errorf("deployment %s has reserved memory for %s; for this request, deploy it again with --workload %s", spec.GetName(), deployspec.FormatWorkload(placed), deployspec.FormatWorkload(needed)))
}

// readImageInputs reads the files of latents.
func (f *runFlags) readImageInputs(r *sampler.Request) error {
	r.RefMethod = f.refMethod
	for _, path := range f.references {
		l, err := r.Model.ReadLatent(path)
		if err != nil {
			return err
		}
		r.References = append(r.References, l)
	}
	most := r.Model.References.Max
	if len(f.references) > 0 && most == 0 {
		return cmdutil.UsageError(fmt.Errorf("--reference: %s takes no references; remove the flag", r.Model.Variant))
	}
	if len(f.references) > most {
		return cmdutil.UsageError(fmt.Errorf("--reference is given %d times, but the model takes at most %d", len(f.references), most))
	}
	switch {
	case len(f.inputs) == 0 && r.Model.Concat.Channels > 0:
		return cmdutil.UsageError(fmt.Errorf("%s needs an input image; give --input FILE", r.Model.Variant))
	case len(f.inputs) > 0 && r.Model.Concat.Channels == 0 && len(r.Model.VisualInputs) == 0:
		return cmdutil.UsageError(fmt.Errorf("--input: %s takes no input files; remove the flag", r.Model.Variant))
	}
	var err error
	if r.Given, err = r.Model.ReadGiven(f.inputs, r.Width, r.Height, r.Frames); len(f.inputs) == 0 {
		return cmdutil.UsageError(err) // an --input is missing
	}
	return err
}

func (f *runFlags) readPrompt(ctx context.Context, r *sampler.Request) (err error) {
	if f.out != "" && !r.Model.Demo && f.comfy.address == "" {
		return cmdutil.UsageError(fmt.Errorf("--out: distorch has no VAE for %s; decode with a ComfyUI by adding --comfy URL, or use --save-latent", r.Model.Name))
	}
	from := f.conditioning
	switch {
	case f.comfy.address != "":
		if f.encoded == "" {
			if f.encoded, err = f.comfy.encode(ctx, r.Model, f.prompt, r.NeedsNegative()); err != nil {
				return err
			}
		}
		from = f.encoded
	case f.prompt != "":
		if !r.Model.Demo {
			return cmdutil.UsageError(fmt.Errorf("--prompt: distorch has no text encoder for %s; encode with a ComfyUI by adding --comfy URL, or give an encoded prompt with --conditioning FILE.safetensors", r.Model.Name))
		}
		positive, negative, err := sampler.Prompt(f.prompt)
		r.Text, r.Negative = positive, &negative
		return cmdutil.UsageError(err)
	}
	positive, negative, err := r.Model.Conditioning(from)
	if err != nil {
		return err
	}
	for _, text := range []*sampler.Text{&positive, negative} {
		if text == nil {
			continue
		}
		if err := r.Model.CheckText(*text); err != nil {
			return cmdutil.UsageError(fmt.Errorf("conditioning %s: %w", from, err))
		}
	}
	r.Text, r.Negative = positive, negative
	if r.NeedsNegative() && negative == nil {
		return cmdutil.UsageError(fmt.Errorf("--cfg %g needs the tensors %s in %s", f.cfg, r.Model.NegativeNames(), from))
	}
	return nil
}

func findModel(cmd *cobra.Command, o *cmdutil.Client, d *pb.DeploymentStatus) (sampler.Model, error) {
	spec := d.GetSpec()
	answer, err := cmdutil.Call(cmd.Context(), o, "list models", o.Control.ListModels, &pb.ListModelsRequest{})
	if err != nil {
		return sampler.Model{}, err
	}
	for _, m := range answer.Models {
		if m.GetRecord().GetId() == spec.GetModel() {
			if m.Record.HyperParameters == nil {
				m.Record.HyperParameters = map[string]string{}
			}
			for _, l := range d.GetPlan().GetLoras() {
				if !l.GetBrought() { // the endpoint pads the inputs that a client's LoRA widens
					maps.Copy(m.Record.HyperParameters, l.GetHyperParameters())
				}
			}
			model, err := sampler.NewModel(m.Record)
			return model, cmdutil.InfeasibleError(err)
		}
	}
	return sampler.Model{}, cmdutil.NotFoundError(fmt.Errorf("deployment %s: its model %s is no longer on any node", spec.GetName(), spec.GetModelName()))
}
