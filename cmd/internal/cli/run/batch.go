// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package run

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/deploy"
	"github.com/distorch/distorch/cmd/internal/cli/planview"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/cmd/internal/sampler"
	"github.com/distorch/distorch/placement"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// maxCount bounds --count, because disk space for every image is reserved before the first step.
const maxCount = 1000

// checkCount rejects flags that cannot be combined with --count.
func (f *runFlags) checkCount() error {
	switch {
	case f.count < 1 || f.count > maxCount:
		return fmt.Errorf("--count %d: want 1 to %d", f.count, maxCount)
	case f.count == 1:
		return nil
	case f.repeat > 1:
		return errors.New("--count makes different images and --repeat makes the same one; use only one of them")
	case f.checkEvery > 0:
		return errors.New("--check-every checks a single image; remove --count")
	case f.saveSteps != "":
		return errors.New("--save-steps saves the steps of a single image; remove --count")
	}
	return nil
}

// batchItem is one image of --count.
type batchItem struct {
	flags   runFlags // with its own files
	request sampler.Request
	files   runFiles
	result  *sampler.Result // without the latent, which its files have
	damaged bool            // the latent has values that are no numbers
	unkept  error           // why its files were not written
}

// sampleBatch makes several pictures, as many at once as keep all pipelines of the deployment busy.
func sampleBatch(env *cmdutil.Env, cmd *cobra.Command, o *cmdutil.Client, d *pb.DeploymentStatus, request sampler.Request, f *runFlags, format output.Format) (err error) {
	progress := output.NewProgress(env.Stderr)
	if d.GetPlan() == nil { // a new deployment; its plan says how many to make at once
		if d, err = deploy.WaitUsable(cmd.Context(), o, d.GetSpec(), progress); err != nil {
			return err
		}
	}
	all := make([]batchItem, f.count)
	defer func() {
		for i := range all {
			all[i].files.abort()
		}
	}()
	for i := range all {
		p := &all[i]
		p.flags, p.request = *f, request
		p.request.Seed += uint64(i)
		p.flags.out, p.flags.saveLatent = numbered(f.out, i, f.count), numbered(f.saveLatent, i, f.count)
		if p.files, _, err = p.flags.prepare(cmd.Context(), cmd.ErrOrStderr(), p.request, format == output.Table); err != nil {
			return err
		}
	}
	if err := all[0].flags.checkDecodable(cmd.Context(), request); err != nil {
		return err
	}
	if format == output.Table {
		if err := planview.New(d.GetPlan()).Write(env.Stdout); err != nil {
			return err
		}
	}
	took, err := runBatch(cmd.Context(), o, all, concurrency(d, request), progress)
	if err != nil {
		return err
	}
	if slices.ContainsFunc(all, func(p batchItem) bool { return p.damaged }) {
		warnNotFinite(cmd.ErrOrStderr())
	}
	if format == output.Table {
		return writeBatch(env.Stdout, d, all, took)
	}
	views := []*Report{}
	for i := range all {
		views = append(views, NewReport(all[i].request, all[i].result))
		views[i].Files = all[i].written()
	}
	return output.Write(env.Stdout, format, views)
}

// runBatch generates the images with limited concurrency and returns the total time. It saves each when it is done.
func runBatch(ctx context.Context, o *cmdutil.Client, all []batchItem, most int, progress *output.Progress) (time.Duration, error) {
	defer progress.Done()
	began, steps := time.Now(), len(all)*all[0].request.Steps
	watch := newDelayMonitor(progress, steps)
	defer watch.start(ctx, o, all[0].request)()
	var done atomic.Int64
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(most)
	for i := range all {
		p := &all[i]
		p.request.Repeated, p.request.Changed = watch.repeated, watch.changed
		p.request.Stepped = func(_, _ int, took time.Duration) { watch.stepped(int(done.Add(1)), steps, took) }
		group.Go(func() (err error) {
			if p.result, err = sampler.Sample(ctx, o.Endpoint, p.request); err != nil {
				return fmt.Errorf("image %d of %d (seed %d): %w", i+1, len(all), p.request.Seed, cmdutil.FromRPC("", err))
			}
			p.unkept = p.files.commit(ctx, &p.flags, p.request, p.result) // a reason to end no other picture
			p.damaged, p.result.Latent = !isFinite(p.result.Latent), nil
			return nil
		})
	}
	err := group.Wait()
	for i := range all {
		err = errors.Join(err, all[i].unkept)
	}
	return time.Since(began), err
}

// concurrency is how many pictures keep all pipelines busy: a forward for each of their stages, as far as there are slots,
// and one that waits where there are several.
func concurrency(d *pb.DeploymentStatus, r sampler.Request) int {
	stages := map[uint32]int{}
	for _, s := range d.GetPlan().GetStages() {
		stages[s.Pipeline]++
	}
	forwards := min(len(stages)-1, 1)
	for _, n := range stages {
		forwards += min(n, max(int(d.GetSpec().GetWorkload().GetInFlight()), 1))
	}
	if r.NeedsNegative() {
		forwards = (forwards + 1) / 2
	}
	return max(forwards, 1)
}

// numbered is the name of a file for the i-th of n pictures: fox.png, fox-03.png.
func numbered(name string, i, n int) string {
	if name == "" {
		return ""
	}
	end := filepath.Ext(name)
	return fmt.Sprintf("%s-%0*d%s", strings.TrimSuffix(name, end), len(fmt.Sprint(n)), i+1, end)
}

// written are the picture's files.
func (p *batchItem) written() (out []string) {
	for _, name := range []string{p.flags.out, p.flags.saveLatent} {
		if name != "" {
			out = append(out, name)
		}
	}
	return out
}

// writeBatch shows what came out, and what all nodes did for it.
func writeBatch(w io.Writer, d *pb.DeploymentStatus, all []batchItem, took time.Duration) error {
	p, rows := &cmdutil.Printer{W: w}, [][]string{}
	var first, second sampler.Part // of a pair's models
	var numerics []string
	for i := range all {
		r := all[i].result
		rows = append(rows, []string{
			fmt.Sprint(all[i].request.Seed), output.Duration(r.Median()), cmp.Or(strings.Join(all[i].written(), ", "), "-"), r.Digest,
		})
		first.Add(&r.Part)
		if r.After != nil {
			second.Add(&r.After.Part)
		}
		if !slices.Contains(numerics, r.Numerics) {
			numerics = append(numerics, r.Numerics)
		}
	}
	each := took / time.Duration(len(all))
	p.Line("%d images in %s, one every %s%s", len(all), output.Duration(took), output.Duration(each), queueForecast(d, all[0].request))
	p.Table([]string{"SEED", "STEP", "FILE", "DIGEST"}, rows)
	WriteAgents(p, newAgentViews(&first))
	if second.Forwards > 0 {
		p.Line("deployment %s, for low noise levels:", all[0].request.Second.Deployment)
		WriteAgents(p, newAgentViews(&second))
	}
	for _, n := range numerics {
		p.Line("numerics: %s", n)
	}
	return p.Err
}

// queueForecast is how often a picture of a queue is done by the plan, where that was made for one.
func queueForecast(d *pb.DeploymentStatus, r sampler.Request) string {
	if d.GetPlan().GetObjective() != string(placement.ObjectiveThroughput) || r.Second != nil {
		return ""
	}
	forwards := r.Steps
	if r.NeedsNegative() {
		forwards *= 2
	}
	return fmt.Sprintf("; forecast of a queue %s", output.Seconds(float64(forwards)*d.GetPlan().GetForecast().GetStepSeconds()))
}
