// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package run

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/deployspec"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/cmd/internal/sampler"
	"github.com/distorch/distorch/coordinator/view"
	"github.com/distorch/distorch/model/quality"
	"github.com/distorch/distorch/placement"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const compareHelp = `

With --compare, the prompt is rendered with --state-bits or --parallel-steps, and
then exactly. The command writes both results and their difference, and prints both
sampling times and whether the difference is visible. The dashboard shows them under
Quality. If a second copy of the model does not fit, --in-place changes the deployment
for one of the images, and then restores it.`

// longWarmUpSteps reaches the second replica of parallel steps, and the second model of a pair.
const longWarmUpSteps = 3

// checkCompare rejects flags that cannot be combined with --compare.
func (f *runFlags) checkCompare() error {
	if f.inPlace && !f.compare {
		return errors.New("--in-place needs --compare")
	}
	if f.compare && (f.count > 1 || f.repeat > 1 || f.checkEvery > 0 || f.saveSteps != "" || f.saveLatent != "") {
		return errors.New("--compare writes only two images and their difference; remove --count, --repeat, --check-every, --save-steps and --save-latent")
	}
	return nil
}

// comparisonView is the result of --compare.
type comparisonView struct {
	Deployment string `json:"deployment"`
	quality.Rendering
	Visibility   quality.Visibility `json:"visibility"`
	Headline     string             `json:"headline"`
	ExactDigest  string             `json:"exact_digest"`
	MethodDigest string             `json:"method_digest"`
	Files        []string           `json:"files"` // exact, method and difference
	Points       []quality.Point    `json:"points"`
}

// compareWithExact renders the prompt with the flags' method and exactly. The method comes first, so
// that a model which refuses it costs no rendering.
func compareWithExact(env *cmdutil.Env, cmd *cobra.Command, o *cmdutil.Client, deployment string, f *runFlags, format output.Format) error {
	ctx := cmd.Context()
	request, status, method, err := f.comparedRequest(cmd, o, deployment)
	if err != nil {
		return err
	}
	files := &comparisonFiles{flags: f, request: request}
	defer files.abort()
	if err := files.reserve(ctx, method); err != nil {
		return err
	}
	v := &variants{client: o, progress: output.NewProgress(env.Stderr), original: view.WholeSpec(status), isCached: status.GetCache() != nil, mayChangeOutput: f.inPlace}
	defer v.progress.Done()
	changed, err := render(ctx, v, request, method)
	if err != nil {
		return err
	}
	exact, err := render(ctx, v, request, quality.Rendering{})
	if err != nil {
		return err
	}
	method.ExactSeconds, method.MethodSeconds = samplingSeconds(exact), samplingSeconds(changed)
	m, err := files.commit(ctx, method, exact, changed)
	if err != nil {
		return err
	}
	o.SubmitQuality(ctx, m)
	result := comparisonView{
		Deployment: request.Deployment, Rendering: *m.Rendering, Headline: m.DescribeRendering(),
		ExactDigest: exact.Digest, MethodDigest: changed.Digest, Files: files.paths(), Points: m.Points,
	}
	result.Visibility, _ = m.Visibility()
	return cmdutil.Result{Value: result, Table: result.write}.Write(env.Stdout, format)
}

// comparedRequest returns the exact request, its deployment, and the method. It clears the method's
// flags, so that a model which is not deployed yet stays loaded without the method.
func (f *runFlags) comparedRequest(cmd *cobra.Command, o *cmdutil.Client, deployment string) (r sampler.Request, d *pb.DeploymentStatus, method quality.Rendering, err error) {
	bits, err := deployspec.StateBits(f.stateBits)
	if err != nil {
		return r, nil, method, cmdutil.UsageError(err)
	}
	method = quality.Rendering{StateBits: int(bits), ParallelSteps: f.parallelSteps}
	hasBits := f.stateBits != ""
	f.stateBits, f.parallelSteps = "", false
	if r, d, err = f.admittedRequest(cmd, o, deployment); err != nil {
		return r, nil, method, err
	}
	if !hasBits {
		method.StateBits = int(d.GetSpec().GetStateBits())
	}
	switch {
	case method.Method() == "":
		err = errors.New("--compare needs a method: add --state-bits 3 or --parallel-steps")
	case !r.Model.Demo && f.comfy.address == "":
		err = fmt.Errorf("--compare: distorch has no VAE for %s; give --prompt and --comfy URL, or choose \"Compare with the exact image\" in ComfyUI", r.Model.Name)
	}
	return r, d, method, cmdutil.UsageError(err)
}

// specFor returns a copy of a spec with the settings of a method. The zero method is exact.
func specFor(original *pb.DeploymentSpec, method quality.Rendering, r sampler.Request) *pb.DeploymentSpec {
	spec := proto.CloneOf(original)
	spec.StateBits, spec.Kv = uint32(method.StateBits), ""
	switch { // parallel steps double the forwards in flight
	case method.ParallelSteps && r.NeedsNegative():
		spec.Objective = string(placement.ObjectiveThroughput)
	case method.ParallelSteps && spec.Objective == string(placement.ObjectiveLatency):
		spec.Objective = string(placement.ObjectivePair)
	}
	return spec
}

// render samples a request with a method. A short sampling comes first, because the first forwards
// also compile kernels and fill caches.
func render(ctx context.Context, v *variants, r sampler.Request, method quality.Rendering) (result *sampler.Result, err error) {
	name := cmp.Or(method.Method(), "exact")
	v.progress.Line("compare: rendering (%s)", name)
	err = v.use(ctx, specFor(v.original, method, r), func(spec *pb.DeploymentSpec) error {
		r.Deployment, r.ParallelSteps = spec.Name, method.ParallelSteps
		if r.Second != nil {
			r.Second = new(*r.Second)
			r.Second.Deployment = spec.Second
		}
		warmUp := r
		if warmUp.Steps = 1; r.ParallelSteps || r.Second != nil {
			warmUp.Steps = min(r.Steps, longWarmUpSteps)
		}
		if _, err := sampler.Sample(ctx, v.client.Endpoint, warmUp); err != nil {
			return cmdutil.FromRPC("", err)
		}
		defer v.progress.Done()
		end := monitorDelays(ctx, v.client, &r, v.progress)
		defer end()
		if result, err = sampler.Sample(ctx, v.client.Endpoint, r); err != nil {
			return cmdutil.FromRPC("", err)
		}
		if !isFinite(result.Latent) {
			return fmt.Errorf("--compare: the rendering (%s) has NaN or infinite values; run the prompt without --compare and without a method to check the model", name)
		}
		return nil
	})
	return result, err
}

func samplingSeconds(r *sampler.Result) float64 {
	var total time.Duration
	for _, step := range r.Steps {
		total += step
	}
	return max(total, time.Microsecond).Seconds() // a coarse clock may measure 0
}

func (v comparisonView) write(w io.Writer) error {
	p := &cmdutil.Printer{W: w}
	p.Table([]string{"RENDERING", "SAMPLING", "FILE"}, [][]string{
		{"exact", output.Seconds(v.ExactSeconds), v.Files[0]},
		{v.Method(), output.Seconds(v.MethodSeconds), v.Files[1]},
		{fmt.Sprint("difference x ", quality.DifferenceGain), "", v.Files[2]},
	})
	p.Line("%s", v.Headline)
	return p.Err
}
