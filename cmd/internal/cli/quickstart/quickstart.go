// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package quickstart

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	carried "github.com/distorch/distorch"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/deploy"
	"github.com/distorch/distorch/cmd/internal/cli/deployspec"
	"github.com/distorch/distorch/cmd/internal/cli/help"
	"github.com/distorch/distorch/cmd/internal/cli/open"
	"github.com/distorch/distorch/cmd/internal/cli/planview"
	"github.com/distorch/distorch/cmd/internal/cli/run"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/cmd/internal/sampler"
	"github.com/distorch/distorch/model/demo"
	"github.com/distorch/distorch/model/sampling"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// The demo checkpoint and what the quickstart asks of it.
const (
	demoFile     = "demo.safetensors"
	demoWorkload = "128x128,tokens=5"
	demoPrompt   = "large red circle on blue"
	demoSide     = 128
	demoSteps    = 20
	demoBlocks   = 6 // 2 double, 4 single
	sheetColumns = 3
	sheetGap     = 16
)

type quickstartFlags struct {
	netns  bool
	open   bool
	stream bool
	keep   string
	agents int
	models string
	out    string
}

func newQuickstart(env *cmdutil.Env) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "quickstart",
		Short: "Try distorch on this machine, without a GPU or a model file",
		Long: `Starts a temporary cluster on this machine and splits a small built-in model across
three agents. The agents are separate processes with different instruction sets and
thread counts. They generate "large red circle on blue" (out.png) and a sheet of nine
images (sheet.png).

It then generates the same images on a single agent and checks that they are
bit-identical. At the end it stops every process that it started.

With --open, the cluster keeps running and the dashboard opens in your browser.
Ctrl-C then stops the cluster.

With --stream, two agents generate a live video with a toy model instead. It plays in
the terminal, where you can type prompts, and its first five seconds are saved as
stream.gif. With --open too, it plays in the dashboard.`,
		Example: `# Run the demo. The images are written to the folder "out".
distorch quickstart

# Keep the cluster running, and look at it in the dashboard.
distorch quickstart --open

# Watch a video while it is generated, and steer it.
distorch quickstart --stream

# Use two agents, and keep the logs and the demo model.
distorch quickstart --agents 2 --keep demo`,
		Args: cmdutil.Args(0),
	}
	var f quickstartFlags
	flags := cmd.Flags()
	flags.BoolVar(&f.netns, "netns", false, "run each process in its own network namespace (Linux, as root)")
	flags.BoolVar(&f.open, "open", false, "keep the cluster running and show it in the dashboard, until Ctrl-C")
	flags.BoolVar(&f.stream, "stream", false, "play a live video of a toy model, on two agents unless --agents is given")
	flags.StringVar(&f.keep, "keep", "", "keep the state, the logs and models/demo.safetensors in this `folder` (default: a temporary one)")
	flags.IntVar(&f.agents, "agents", 3, fmt.Sprintf("`number` of agents that share the model, 1 to %d", demoBlocks))
	flags.StringVar(&f.models, "models", "", "`folder` with another "+demoFile+" (default: the built-in one)")
	flags.StringVar(&f.out, "out", "out", "`folder` for the images")
	help.Advanced(flags, "netns", "models")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if f.stream && !cmd.Flags().Changed("agents") {
			f.agents = streamAgents
		}
		if f.agents < 1 || f.agents > demoBlocks {
			return cmdutil.UsageError(fmt.Errorf("--agents %d: want 1 to %d, as the demo model has %d blocks", f.agents, demoBlocks, demoBlocks))
		}
		if f.open && f.netns {
			return cmdutil.UsageError(errors.New("--open cannot be combined with --netns, because a browser cannot reach the namespaces; leave out one of them"))
		}
		return quickstart(cmd.Context(), env, f)
	}
	return cmd
}

// writeDemoModel writes the embedded demo model to a new folder in dir and returns that folder.
func writeDemoModel(dir string) (string, error) {
	models := filepath.Join(dir, "models")
	if err := os.MkdirAll(models, 0o700); err != nil {
		return "", err
	}
	return models, os.WriteFile(filepath.Join(models, demoFile), []byte(carried.DemoModel), 0o600)
}

func quickstart(ctx context.Context, env *cmdutil.Env, f quickstartFlags) (err error) {
	if f.models != "" {
		if _, err := os.Stat(filepath.Join(f.models, demoFile)); err != nil {
			return cmdutil.NotFoundError(fmt.Errorf("--models: %w", err))
		}
		if f.models, err = filepath.Abs(f.models); err != nil {
			return err
		}
	}
	if err := os.MkdirAll(f.out, 0o777); err != nil {
		return err
	}
	// Ctrl-C ends the reader of a pipe too; a write to it must not end this
	// process before what it has started.
	broken := make(chan os.Signal, 1)
	signal.Notify(broken, syscall.SIGPIPE)
	defer signal.Stop(broken)
	s, err := newLocalCluster(env, f)
	if err != nil {
		return err
	}
	defer func() {
		if err != nil {
			s.printCrashLogs()
		}
		if stopErr := s.stop(f.keep == ""); err == nil {
			err = stopErr
		}
	}()
	if err := s.startCoordinator(ctx); err != nil {
		return err
	}
	if f.stream {
		return s.playStream(ctx, f)
	}
	return s.compareImages(ctx, f)
}

// compareImages generates the images on several agents and on one, and checks that they are identical.
func (s *localCluster) compareImages(ctx context.Context, f quickstartFlags) (err error) {
	files := make([]*cmdutil.OutFile, 2)
	for i, name := range []string{"out.png", "sheet.png"} {
		if files[i], err = cmdutil.ReserveFile(ctx, filepath.Join(f.out, name), 4<<20, 0o666); err != nil {
			return err
		}
		defer files[i].Abort()
	}
	shared, err := s.sampleOn(ctx, pipelineAgents(f.agents))
	if err != nil {
		return err
	}
	if err := commitImages(files, shared); err != nil {
		return err
	}
	alone, err := s.sampleOn(ctx, []agentSpec{singleAgent(f.agents)})
	if err != nil {
		return err
	}
	p := &cmdutil.Printer{W: s.env.Stdout}
	p.Line("")
	p.Line("images: %s, %s", files[0].Path, files[1].Path)
	p.Line("digest agents=%d %s", f.agents, digestOf(shared))
	p.Line("digest agents=1 %s", digestOf(alone))
	if p.Err == nil && digestOf(shared) != digestOf(alone) {
		return fmt.Errorf("the images from %d agents and from one agent differ (digests %s and %s); this is a bug, and `distorch verify` can locate it",
			f.agents, digestOf(shared), digestOf(alone))
	}
	if p.Err != nil || !f.open {
		return p.Err
	}
	return s.serveDashboard(ctx, deploymentName(f.agents))
}

// serveDashboard shows the running cluster in a browser until ctx ends.
func (s *localCluster) serveDashboard(ctx context.Context, deployment string) error {
	p := &cmdutil.Printer{W: s.env.Stdout}
	p.Line("")
	p.Line("To watch an image being generated, run this in another terminal:")
	p.Line(`  %s run %s --data-dir "%s" --prompt "%s" --steps 200 --check-every 20`, os.Args[0], deployment, filepath.Join(s.dir, "coordinator"), demoPrompt)
	p.Line("")
	if p.Err != nil {
		return p.Err
	}
	return open.Serve(ctx, s.env, open.AsOperator(s.client), open.Options{})
}

func deploymentName(agents int) string { return fmt.Sprintf("demo-%d", agents) }

func digestOf(results []*sampler.Result) string {
	return sampler.Digest(cmdutil.Map(results, func(r *sampler.Result) []float32 { return r.Latent })...)
}

// commitImages writes the first image, and the others as a sheet.
func commitImages(files []*cmdutil.OutFile, results []*sampler.Result) error {
	first, err := run.EncodeImage(results[0], files[0].Path)
	if err != nil {
		return err
	}
	sheet, err := encodeSheet(results[1:])
	if err != nil {
		return err
	}
	return errors.Join(files[0].Commit(first), files[1].Commit(sheet))
}

// sampleOn starts the agents, deploys the demo model on them, and samples all images. It then
// stops the agents, unless the dashboard is to show them.
func (s *localCluster) sampleOn(ctx context.Context, agents []agentSpec) (results []*sampler.Result, err error) {
	for _, g := range agents {
		if err := s.startAgent(ctx, g); err != nil {
			return nil, err
		}
	}
	name := deploymentName(len(agents))
	if err := s.deploy(ctx, name, agents); err != nil {
		return nil, err
	}
	results, err = s.sampleImages(ctx, name)
	if err != nil {
		return nil, cmdutil.FromRPC("", err)
	}
	if s.keepsAgents {
		return results, nil
	}
	if _, err := cmdutil.Call(ctx, s.client, "", s.client.Control.Undeploy, &pb.UndeployRequest{Name: name}); err != nil {
		return nil, err
	}
	return results, s.stopAgents()
}

func (s *localCluster) deploy(ctx context.Context, name string, agents []agentSpec) error {
	load, err := deployspec.Workload(demoWorkload)
	if err != nil {
		return err
	}
	spec := &pb.DeploymentSpec{Name: name, Model: s.modelID, Workload: load, Objective: "latency"}
	at := 0
	for _, g := range agents {
		spec.Pins = append(spec.Pins, &pb.Pin{Node: g.name, FirstBlock: uint32(at), Blocks: uint32(g.blocks)})
		at += g.blocks
	}
	if spec, _, err = deploy.Submit(ctx, s.client, &pb.DeployRequest{Spec: spec}); err != nil {
		return err
	}
	_, err = deploy.WaitReady(ctx, s.client, spec, s.progress)
	return err
}

// sampleImages samples the first image and then the nine of the sheet.
func (s *localCluster) sampleImages(ctx context.Context, deployment string) ([]*sampler.Result, error) {
	prompts := append([]string{demoPrompt}, demo.SheetPrompts()...)
	var results []*sampler.Result
	var request sampler.Request
	for i, prompt := range prompts {
		positive, negative, err := sampler.Prompt(prompt)
		if err != nil {
			return nil, err
		}
		request = sampler.Request{
			Deployment: deployment, Model: s.model, Width: demoSide, Height: demoSide, Steps: demoSteps, Seed: uint64(max(i-1, 0)),
			CFG: 1, Guidance: 3.5, Scheduler: sampling.Simple, Shift: s.model.Shift, Text: positive, Negative: &negative,
		}
		var printing error
		if i == 0 {
			request.Planned = func(p *pb.Plan) { printing = planview.New(p, nil).Write(s.env.Stdout) }
		}
		label, before, all := demoPrompt, 0, demoSteps
		if i > 0 {
			label, before, all = "sheet", (i-1)*demoSteps, (len(prompts)-1)*demoSteps
		}
		request.Stepped = func(step, _ int, took time.Duration) {
			s.progress.Step(label, int64(before+step), int64(all), output.Duration(took)+"/it")
		}
		r, err := sampler.Sample(ctx, s.client.Endpoint, request)
		if i == 0 || i == len(prompts)-1 {
			s.progress.Done()
		}
		if err := errors.Join(err, printing); err != nil {
			return nil, err
		}
		results = append(results, r)
	}
	if results[0].Digest != results[1].Digest {
		return nil, fmt.Errorf("the same request gave two different images: digest %s, then %s", results[0].Digest, results[1].Digest)
	}
	return results, s.report(request, results)
}

// report prints the step times of all images and the agents' statistics.
func (s *localCluster) report(request sampler.Request, results []*sampler.Result) error {
	last := *results[len(results)-1]
	for _, r := range results[:len(results)-1] {
		last.Steps = append(last.Steps, r.Steps...)
	}
	v := run.NewReport(request, &last, nil)
	p := &cmdutil.Printer{W: s.env.Stdout}
	v.WriteTimes(p)
	run.WriteAgents(p, v.Agents)
	return p.Err
}

// readyFile is the content of the --ready-file of `up` and `agent`.
type readyFile struct {
	Address string `json:"address"`
	DataDir string `json:"data_dir"`
}
