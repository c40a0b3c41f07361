// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package quickstart

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/open"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/cmd/internal/sampler"
	"github.com/distorch/distorch/internal/base/bytesize"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const killAfterStep = demoSteps / 2

// demoRun is one run of the image demo. Each step adds its findings for the later steps.
type demoRun struct {
	cluster    *localCluster
	flags      quickstartFlags
	console    *console
	agents     []agentSpec
	deployment string

	imageFile, sheetFile, failoverFile *cmdutil.OutFile

	fitsOneAgent bool
	isPinned     bool
	plan         *pb.Plan
	images       []*sampler.Result // of the split model: the first image, then the sheet's
}

// runDemo splits the demo model, kills an agent, and checks that neither changes the images.
func runDemo(ctx context.Context, s *localCluster, f quickstartFlags) (err error) {
	d := &demoRun{
		cluster: s, flags: f, console: newConsole(s.env, f.details),
		agents: pipelineAgents(f.agents, chooseMemory(f)), deployment: deploymentName(f.agents),
	}
	defer d.console.clearStatus()
	files := make([]*cmdutil.OutFile, 3)
	for i, name := range []string{"out.png", "sheet.png", "failover.png"} {
		if files[i], err = cmdutil.ReserveFile(ctx, filepath.Join(f.out, name), 4<<20, 0o666); err != nil {
			return err
		}
		defer files[i].Abort()
	}
	d.imageFile, d.sheetFile, d.failoverFile = files[0], files[1], files[2]

	steps := []func(context.Context) error{d.startAgents, d.trySingleAgents, d.splitModel, d.generateImages, d.showFailover, d.compareWithOneAgent}
	for _, step := range steps {
		if err := step(ctx); err != nil {
			return err
		}
		if err := d.console.out.Err; err != nil {
			return err
		}
	}
	d.console.printLine("")
	d.console.printHeading(conclude(f.agents, d.fitsOneAgent))
	if f.open {
		return d.serveDashboard(ctx)
	}
	d.console.printLine("Next: add distorch to your ComfyUI with `%s comfy install`.", programName())
	return d.console.out.Err
}

func (d *demoRun) startAgent(ctx context.Context, g agentSpec) error {
	d.console.showStatus("agent %s is starting and measuring its speed", g.name)
	return d.cluster.startAgent(ctx, g)
}

func (d *demoRun) startAgents(ctx context.Context) error {
	d.console.beginStep("Start a cluster: a coordinator to plan the work, and %s to compute.", countAgents(len(d.agents)))
	for _, g := range d.agents {
		if err := d.startAgent(ctx, g); err != nil {
			return err
		}
	}
	d.console.printResult("Each agent is a process that stands in for a PC with %s for models.", bytesize.Memory(d.agents[0].memory))
	return nil
}

// trySingleAgents asks the coordinator, for each agent, whether the model fits that agent alone.
func (d *demoRun) trySingleAgents(ctx context.Context) error {
	d.console.beginStep("Try to fit the demo model (%s) into the memory of one agent.", bytesize.Memory(d.cluster.record.FileBytes))
	names := cmdutil.Map(d.agents, func(g agentSpec) string { return g.name })
	for i, name := range names {
		plan, err := d.cluster.planWithout(ctx, d.deployment, slices.Delete(slices.Clone(names), i, i+1)...)
		if err != nil {
			return err
		}
		if plan.GetInfeasible() == "" {
			d.fitsOneAgent = true
			d.console.printResult("It fits agent %s.", name)
			return nil
		}
		if d.flags.details {
			d.console.printLine("agent %s alone: %s", name, plan.Infeasible)
		}
	}
	d.console.printResult("The coordinator refuses agents %s: the model fits none of them.", joinWords(names))
	return nil
}

// splitModel deploys the model on all agents. It pins the blocks if the coordinator would use fewer agents.
func (d *demoRun) splitModel(ctx context.Context) error {
	proposed, err := d.cluster.planWithout(ctx, d.deployment)
	if err != nil {
		return err
	}
	var pinned []agentSpec
	if d.isPinned = len(proposed.GetStages()) < len(d.agents); d.isPinned {
		pinned = d.agents
		d.console.beginStep("Pin the model's %d blocks (groups of layers) so that every agent has some.", demoBlocks)
	} else {
		d.console.beginStep("Let the coordinator distribute the model's %d blocks (groups of layers).", demoBlocks)
	}
	if d.plan, err = d.cluster.deploy(ctx, d.deployment, pinned); err != nil {
		return err
	}
	for _, line := range drawSplit(d.plan) {
		d.console.printResult("%s", line)
	}
	return nil
}

func (d *demoRun) generateImages(ctx context.Context) (err error) {
	d.console.beginStep("Generate %q, and a sheet of nine images.", demoPrompt)
	if d.images, err = d.sampleImages(ctx, d.deployment); err != nil {
		return err
	}
	if err := errors.Join(commitImage(d.imageFile, d.images[0]), commitSheet(d.sheetFile, d.images[1:])); err != nil {
		return err
	}
	d.console.printResult("The first image took %d steps of about %s.", len(d.images[0].Steps), output.Duration(d.images[0].Median()))
	return nil
}

// prepareFailover returns the name of the agent to kill. It removes the pins, because pinned blocks
// cannot move, and starts a spare agent if the other agents cannot hold the model.
func (d *demoRun) prepareFailover(ctx context.Context) (victim string, err error) {
	if d.isPinned {
		if d.plan, err = d.cluster.deploy(ctx, d.deployment, nil); err != nil {
			return "", err
		}
		names := cmdutil.Map(d.plan.Stages, (*pb.Stage).GetNodeName)
		d.console.printResult("Pinned blocks cannot move. Without pins, the coordinator uses %s.", joinWords(names))
	}
	victim = d.plan.Stages[len(d.plan.Stages)/2].NodeName
	remaining, err := d.cluster.planWithout(ctx, d.deployment, victim)
	if err != nil || remaining.GetInfeasible() == "" {
		return victim, err
	}
	if err := d.startAgent(ctx, spareAgent(d.agents)); err != nil {
		return "", err
	}
	d.console.printResult("A spare agent of the same size has joined the cluster.")
	return victim, nil
}

// showFailover samples the first image again, and kills an agent between two steps. The sampler and
// the coordinator get no notice of that, and recover as they would from a crash.
func (d *demoRun) showFailover(ctx context.Context) error {
	d.console.beginStep("Generate the first image again, and kill an agent halfway.")
	victim, err := d.prepareFailover(ctx)
	if err != nil {
		return err
	}
	request, err := d.cluster.newRequest(d.deployment, demoPrompt, 0)
	if err != nil {
		return err
	}
	request.State = func(step int, _ []float32) error {
		if step != killAfterStep {
			return nil
		}
		pid, err := d.cluster.killAgent(victim)
		if err == nil {
			d.console.printResult("Killed agent %s (process %d) after step %d.", victim, pid, step)
		}
		return err
	}
	result, err := sampler.Sample(ctx, d.cluster.client.Endpoint, request)
	if err != nil {
		return cmdutil.FromRPC("", err)
	}
	d.console.printResult("Step %d took %s: the coordinator moved %s.", killAfterStep+1, output.Duration(result.Steps[killAfterStep]), describeMoves(d.plan, result.Plan))
	if err := commitImage(d.failoverFile, result); err != nil {
		return err
	}
	if err := checkIdentical("before and after agent "+victim+" was killed", d.images[0].Digest, result.Digest); err != nil {
		return err
	}
	d.console.printResult("The image is bit-identical to the first one: %s", d.failoverFile.Path)
	previews, err := decodeImages(d.images[0], result)
	d.console.printPreviews(previews, "first image", "after the kill")
	return err
}

// compareWithOneAgent samples all images on one large agent, and prints the lines that scripts read.
// It stops the other agents first, unless the dashboard is to show them.
func (d *demoRun) compareWithOneAgent(ctx context.Context) error {
	d.console.beginStep("Compare with one large agent. Equal digests (hashes) mean identical images.")
	if !d.flags.open {
		if err := d.cluster.retire(ctx, d.deployment); err != nil {
			return err
		}
	}
	large, name := largeAgent(len(d.agents)), deploymentName(1)
	if err := d.startAgent(ctx, large); err != nil {
		return err
	}
	if _, err := d.cluster.deploy(ctx, name, []agentSpec{large}); err != nil {
		return err
	}
	alone, err := d.sampleImages(ctx, name)
	if err == nil && !d.flags.open {
		err = d.cluster.retire(ctx, name)
	}
	if err != nil {
		return err
	}
	d.console.printLine("")
	d.console.printLine("images: %s, %s", d.imageFile.Path, d.sheetFile.Path)
	d.console.printLine("digest agents=%d %s", len(d.agents), digestOf(d.images))
	d.console.printLine("digest agents=1 %s", digestOf(alone))
	return checkIdentical("from "+countAgents(len(d.agents))+" and from one agent", digestOf(d.images), digestOf(alone))
}

// checkIdentical returns an error if two digests differ. The error describes them as "the images <origin>".
func checkIdentical(origin, first, second string) error {
	if first == second {
		return nil
	}
	return fmt.Errorf("the images %s differ (digests %s and %s); this is a bug, and `distorch verify` can locate it", origin, first, second)
}

// serveDashboard shows the running cluster in a browser until ctx ends.
func (d *demoRun) serveDashboard(ctx context.Context) error {
	c, s := d.console, d.cluster
	c.printLine("")
	c.printLine("To watch an image being generated, run this in another terminal:")
	c.printLine(`  %s run %s --data-dir "%s" --prompt "%s" --steps 200 --check-every 20`, programName(), d.deployment, filepath.Join(s.dir, "coordinator"), demoPrompt)
	c.printLine("")
	if c.out.Err != nil {
		return c.out.Err
	}
	return open.Serve(ctx, s.env, open.AsOperator(s.client), open.Options{})
}

// programName returns the command that runs this program: "distorch" if PATH leads to it, and
// otherwise the path by which it was started.
func programName() string {
	found, err := exec.LookPath("distorch")
	if started, startedErr := exec.LookPath(os.Args[0]); err == nil && startedErr == nil && started == found {
		return "distorch"
	}
	return os.Args[0]
}
