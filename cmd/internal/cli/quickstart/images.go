// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package quickstart

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"image"
	"time"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/planview"
	"github.com/distorch/distorch/cmd/internal/cli/run"
	"github.com/distorch/distorch/cmd/internal/sampler"
	"github.com/distorch/distorch/model/demo"
	"github.com/distorch/distorch/model/sampling"
)

func (s *localCluster) newRequest(deployment, prompt string, seed uint64) (sampler.Request, error) {
	positive, negative, err := sampler.Prompt(prompt)
	return sampler.Request{
		Deployment: deployment, Model: s.model, Width: demoSide, Height: demoSide, Steps: demoSteps, Seed: seed,
		CFG: 1, Guidance: 3.5, Scheduler: sampling.Simple, Shift: s.model.Shift, Text: positive, Negative: &negative,
	}, err
}

// sampleImages samples the first image and then the nine of the sheet.
func (d *demoRun) sampleImages(ctx context.Context, deployment string) ([]*sampler.Result, error) {
	prompts := append([]string{demoPrompt}, demo.SheetPrompts()...)
	var results []*sampler.Result
	for i, prompt := range prompts {
		request, err := d.cluster.newRequest(deployment, prompt, uint64(max(i-1, 0)))
		if err != nil {
			return nil, err
		}
		request.Stepped = func(step, steps int, _ time.Duration) {
			d.console.showStatus("image %d of %d, step %d of %d", i+1, len(prompts), step, steps)
		}
		r, err := sampler.Sample(ctx, d.cluster.client.Endpoint, request)
		if err != nil {
			return nil, cmdutil.FromRPC("", err)
		}
		if results = append(results, r); d.flags.details && len(results) == len(prompts) {
			d.printStatistics(request, results)
		}
	}
	if results[0].Digest != results[1].Digest {
		return nil, fmt.Errorf("the same request gave two different images: digest %s, then %s", results[0].Digest, results[1].Digest)
	}
	return results, d.console.out.Err
}

// printStatistics prints the plan, the step times of all images and the agents' statistics.
func (d *demoRun) printStatistics(request sampler.Request, results []*sampler.Result) {
	last := *results[len(results)-1]
	for _, r := range results[:len(results)-1] {
		last.Steps = append(last.Steps, r.Steps...)
	}
	p := &d.console.out
	p.Err = errors.Join(p.Err, planview.New(last.Plan).Write(p.W))
	v := run.NewReport(request, &last)
	v.WriteTimes(p)
	run.WriteAgents(p, v.Agents)
}

func digestOf(results []*sampler.Result) string {
	return sampler.Digest(cmdutil.Map(results, func(r *sampler.Result) []float32 { return r.Latent })...)
}

func decodeImages(results ...*sampler.Result) ([]*image.NRGBA, error) {
	var images []*image.NRGBA
	for _, r := range results {
		img, err := demo.Decode(r.Latent, int(r.Shape[2]), int(r.Shape[3]))
		if err != nil {
			return nil, err
		}
		images = append(images, img)
	}
	return images, nil
}

func commitImage(file *cmdutil.OutFile, result *sampler.Result) error {
	encoded, err := run.EncodeImage(result, file.Path)
	if err != nil {
		return err
	}
	return file.Commit(encoded)
}

func commitSheet(file *cmdutil.OutFile, results []*sampler.Result) error {
	images, err := decodeImages(results...)
	if err != nil {
		return err
	}
	for i := range images {
		images[i] = demo.Enlarge(images[i], demo.Zoom)
	}
	sheet, err := demo.Sheet(images, sheetColumns, sheetGap)
	if err != nil {
		return err
	}
	var b bytes.Buffer
	if err := demo.EncodePNG(&b, sheet); err != nil {
		return err
	}
	return file.Commit(b.Bytes())
}
