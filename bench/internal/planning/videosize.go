// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planning

import (
	"cmp"
	"context"
	"fmt"
	"sort"
	"strings"

	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/internal/planner"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/cluster"
	"github.com/distorch/distorch/placement/whatif"
)

const (
	wanModel = "wan2.1-14b-fp8"
	// maxFrames is the most frames that a workload may have.
	maxFrames = 1024
)

// videoCase is a model and a resolution whose longest video is searched.
type videoCase struct{ title, model, resolution string }

// MeasureVideoSize reports how much larger a video the planner fits on several GPUs of 16 GB than on one.
func MeasureVideoSize(ctx context.Context, _ *harness.Options, r *harness.Report) error {
	r.Note("forecasts for RTX 5060 Ti 16 GB in one PC with 64 GB of RAM; no model ran")
	if err := reportFullHD(r); err != nil {
		return err
	}
	for _, c := range []videoCase{{"WAN 14B", wanModel, "1280x720"}, {"LTX-2", "ltx-2-fp8", "3840x2176"}} {
		oneFrames, oneTokens, err := c.findLongest(ctx, 1)
		if err != nil {
			return err
		}
		for _, target := range []struct {
			gpus  int
			ratio float64
		}{{2, 1.6}, {4, 2.8}} {
			frames, tokens, err := c.findLongest(ctx, target.gpus)
			if err != nil {
				return err
			}
			r.Figure(fmt.Sprintf("%s, most tokens on %d GPUs ÷ on one", c.title, target.gpus), tokens/oneTokens, harness.Target{Want: target.ratio},
				"%d frames of %s against %d", frames, c.resolution, oneFrames)
		}
	}
	return nil
}

// reportFullHD reports whether five seconds of WAN in full HD fit on four GPUs.
func reportFullHD(r *harness.Report) error {
	placed, err := placeVideo(wanModel, "1920x1088,frames=121", 4)
	if err != nil {
		return err
	}
	const name = "WAN 14B, 121 frames of 1920×1088 on 4 GPUs"
	if placed.Plan == nil {
		r.Row(name, "refused", harness.Verdict("fits", false), "%v", placed.Err)
		return nil
	}
	s := placed.Plan.Stages[0]
	r.Row(name, "fits", "fits", "%d members; the first has %s of working memory and %s of resident weights", len(s.Members), s.Peak-s.Weights, s.Weights)
	return nil
}

// findLongest returns the frames and tokens of the longest video that fits on some GPUs, by binary search.
func (c videoCase) findLongest(ctx context.Context, gpus int) (frames int64, tokens float64, err error) {
	model, err := planner.LookupPublished(c.model)
	if err != nil {
		return 0, 0, err
	}
	step := model.Usual().FrameStep
	sort.Search(int(maxFrames/step), func(i int) bool {
		tried := 1 + int64(i)*step
		placed, placeErr := placeVideo(c.model, fmt.Sprintf("%s,frames=%d", c.resolution, tried), gpus)
		if err = cmp.Or(err, placeErr, context.Cause(ctx)); err != nil || placed.Plan == nil {
			return true
		}
		frames, tokens = tried, placed.Problem.Model.Tokens
		return false
	})
	if err == nil && frames == 0 {
		err = fmt.Errorf("no video of %s fits on %d GPUs", c.title, gpus)
	}
	return frames, tokens, err
}

// placeVideo plans one forward on a PC with some GPUs, as `distorch plan` does.
func placeVideo(name, workload string, gpus int) (*planner.Placed, error) {
	model, err := planner.LookupPublished(name)
	if err != nil {
		return nil, err
	}
	devices := strings.Repeat("{device: rtx5060ti-16gb}, ", gpus)
	pc, err := cluster.Parse("the benchmark's PC", []byte("nodes: [{name: den, nic: 1gbps, ram: 64GB, disk: nvme, devices: ["+devices+"]}]"))
	if err != nil {
		return nil, err
	}
	source := planner.Offline{Model: model, Cluster: pc, Constraints: placement.Constraints{Split: placement.SplitAuto, Numerics: placement.NumericsStable}}
	return source.Place(model.Defaults(whatif.Tables{Workload: workload}), placement.Objective{Kind: placement.ObjectiveLatency}, planner.Limits{}, planner.Brief)
}
