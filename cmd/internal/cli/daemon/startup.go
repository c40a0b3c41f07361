// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"path"
	"runtime"
	"strings"
	"sync"
	"time"

	"github.com/distorch/distorch/agent/diagnose"
	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/cli/deployspec"
	"github.com/distorch/distorch/cmd/internal/client"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/cmd/internal/support"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/taehv"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/address"
	"github.com/distorch/distorch/transport/identity"
)

// startupReporter prints a daemon's startup progress. On a terminal it also replaces the log by
// plain warnings and errors, unless the log is configured.
type startupReporter struct {
	progress  *output.Progress
	log       *slog.Logger
	agentLog  *slog.Logger   // nil without logFile
	logFile   *support.Log   // nil: no copy of the log is kept
	isService bool           // started by the service manager, so no person reads the output
	pending   sync.WaitGroup // calls of suggestNextSteps

	isNotReady bool // the agent has registered, but cannot help
}

func newStartupReporter(env *cmdutil.Env, cfg *config.Config, log *slog.Logger) *startupReporter {
	r := &startupReporter{progress: output.NewProgress(env.Stderr), log: log, isService: env.ConfigFile == config.ServicePlaces().Settings}
	if r.progress.Terminal() && cfg.Origin("log.level").Source == "default" && cfg.Origin("log.format").Source == "default" {
		r.log = slog.New(plainLog{progress: r.progress})
	}
	return r
}

// suggestNextSteps queries the coordinator in the background and prints the commands to type next.
// service is the running command.
func (r *startupReporter) suggestNextSteps(ctx context.Context, cfg *config.Config, address, service string) {
	if cfg.Log.Format == "json" || r.isService {
		return
	}
	r.pending.Go(func() {
		s, err := summarise(ctx, cfg, address)
		if err != nil {
			r.log.Debug("cannot suggest next steps", "error", err)
			return
		}
		s.service = service
		r.progress.Line("%s", s.nextSteps())
	})
}

const agentNextSteps = "`distorch nodes` on the first machine lists this node. Press Ctrl-C to stop.\n" +
	"The same command starts it again, and no longer needs the token. To start it\n" +
	"at boot, run `distorch service install agent` with the same flags."

// agentReady reports that an agent has started.
func (r *startupReporter) agentReady(dir identity.Dir, address string) {
	name := "this machine"
	if creds, err := dir.Load(identity.SlotNode); err == nil {
		name = creds.Self().Name
	}
	if r.isNotReady {
		r.progress.Line("distorch: %s has joined at %s, but cannot help yet; `distorch doctor` shows the cause and the fix", name, address)
	} else {
		r.progress.Line("distorch: %s is ready at %s", name, address)
	}
	if r.isService {
		return
	}
	r.progress.Line("%s", agentNextSteps)
}

// ignoreInterrupt returns nil if err was caused by a signal. A signal is the normal way to stop a
// daemon, even during startup.
func ignoreInterrupt(ctx context.Context, err error) error {
	if errors.Is(err, context.Canceled) && cmdutil.IsInterrupt(context.Cause(ctx)) || cmdutil.IsInterrupt(err) {
		return nil
	}
	return err
}

// restartable gives a service's error the exit code 1, so that the service manager restarts it.
// Failures at boot are often temporary: the network has no address yet, or a disk is not mounted.
func (r *startupReporter) restartable(err error) error {
	if !r.isService {
		return err
	}
	return cmdutil.WithExitCode(cmdutil.ExitFailure, err)
}

// wait waits for suggestNextSteps.
func (r *startupReporter) wait() { r.pending.Wait() }

// benchmarkTime is the typical duration of one calibration benchmark on an idle machine.
const benchmarkTime = 400 * time.Millisecond

// slowStepDelay is how long a startup step may take before it is reported.
const slowStepDelay = 2 * time.Second

// reportIfSlow prints what unless done is called within slowStepDelay.
func (r *startupReporter) reportIfSlow(what string) (done func()) {
	t := time.AfterFunc(slowStepDelay, func() { r.progress.Line("distorch: %s", what) })
	return func() { t.Stop() }
}

// calibrationProgress shows the progress of a device's calibration.
func (r *startupReporter) calibrationProgress(device string, done, programs int) {
	if done == 0 {
		r.progress.Line("distorch: measuring %s, about %d s; the result is saved for the next start", device, int((time.Duration(programs) * benchmarkTime).Seconds()))
	}
	if r.progress.Terminal() {
		r.progress.Step("measuring "+device, int64(done), int64(programs), "")
	}
	if done == programs {
		r.progress.Done()
	}
}

// plainLog is a slog.Handler that prints warnings and errors as plain sentences.
type plainLog struct {
	progress *output.Progress
	attrs    string // attributes of all records
	group    string // before the names of further attributes
}

// Enabled is part of slog.Handler.
func (l plainLog) Enabled(_ context.Context, level slog.Level) bool { return level >= slog.LevelWarn }

// Handle is part of slog.Handler.
func (l plainLog) Handle(_ context.Context, r slog.Record) error {
	var with strings.Builder
	with.WriteString(l.attrs)
	var happened event.Logged
	isEvent := false
	r.Attrs(func(a slog.Attr) bool {
		if happened, isEvent = a.Value.Any().(event.Logged); isEvent {
			return false
		}
		with.WriteString(l.attribute(a))
		return true
	})
	word := "warning"
	if r.Level >= slog.LevelError {
		word = "error"
	}
	if isEvent {
		l.progress.Line("distorch: %s: %s", word, output.Clean(happened.Text()))
		return nil
	}
	l.progress.Line("distorch: %s: %s", word, output.Clean(r.Message+strings.Replace(with.String(), ",", ":", 1)))
	return nil
}

// attribute formats a as ", name value".
func (l plainLog) attribute(a slog.Attr) string {
	return ", " + strings.ReplaceAll(l.group+a.Key, "_", " ") + " " + a.Value.Resolve().String()
}

// WithAttrs is part of slog.Handler.
func (l plainLog) WithAttrs(attrs []slog.Attr) slog.Handler {
	for _, a := range attrs {
		l.attrs += l.attribute(a)
	}
	return l
}

// WithGroup is part of slog.Handler.
func (l plainLog) WithGroup(name string) slog.Handler {
	if name != "" {
		l.group += name + "."
	}
	return l
}

// clusterSummary holds the facts from which the next commands are suggested.
type clusterSummary struct {
	command     string // "distorch", with --data-dir if needed
	service     string // up or coordinator
	coordinator string // address
	hasEndpoint bool   // the ComfyUI remote worker endpoint is on
	nodes       []string
	models      []string // that can be deployed
	deployments []string
	folders     bool   // model folders are configured
	comfyUI     string // ComfyUI's folder, quoted for the shell; empty: none was named
	ip          string // this machine's address; empty if unknown
}

// summarise queries the coordinator that has just started.
func summarise(ctx context.Context, cfg *config.Config, address string) (*clusterSummary, error) {
	conn, err := client.Connect(ctx, client.Config{DataDir: cfg.DataDir, Default: address, Timeout: cfg.Client.Timeout})
	if err != nil {
		return nil, err
	}
	o := &cmdutil.Client{Conn: conn, Timeout: cfg.Client.Timeout}
	s := &clusterSummary{command: "distorch", coordinator: address, folders: len(cfg.Models.Dirs) > 0 || cfg.Models.ComfyUI != "", ip: ownIP()}
	s.hasEndpoint = cfg.Comfy.Listen != ""
	if cfg.Origin("data_dir").Source != "default" {
		s.command += " --data-dir " + diagnose.Quote(runtime.GOOS, cfg.DataDir)
	}
	if cfg.Models.ComfyUI != "" {
		s.comfyUI = diagnose.Quote(runtime.GOOS, cfg.Models.ComfyUI)
	}
	err = s.query(ctx, o)
	return s, cmp.Or(err, conn.Close())
}

func (s *clusterSummary) query(ctx context.Context, o *cmdutil.Client) error {
	nodes, err := cmdutil.Call(ctx, o, "list nodes", o.Control.ListNodes, &pb.ListNodesRequest{})
	if err != nil {
		return err
	}
	for _, n := range nodes.Nodes {
		s.nodes = append(s.nodes, n.GetRecord().GetName())
	}
	models, err := cmdutil.Call(ctx, o, "list models", o.Control.ListModels, &pb.ListModelsRequest{})
	if err != nil {
		return err
	}
	for _, m := range models.Models {
		if family := m.GetRecord().GetArchitecture(); family != lora.Architecture && family != taehv.Name && m.Problem == "" && len(m.Holders) > 0 {
			name := m.GetRecord().GetName()
			s.models = append(s.models, strings.TrimSuffix(name, path.Ext(name)))
		}
	}
	all, err := cmdutil.Call(ctx, o, "", o.Control.Status, &pb.StatusRequest{})
	if err != nil {
		return err
	}
	for _, d := range all.Deployments {
		s.deployments = append(s.deployments, d.GetSpec().GetName())
	}
	return nil
}

// nextSteps returns the text that lists the cluster's contents and the commands to type next.
func (s *clusterSummary) nextSteps() string {
	var b strings.Builder
	say := func(text string) { b.WriteString(text + "\n") }
	command := func(args, what string) {
		say(strings.TrimRight(fmt.Sprintf("  %-44s %s", s.command+" "+args, what), " "))
	}
	say("")
	switch {
	case len(s.deployments) > 0:
		say("Deployed: " + cmdutil.JoinFew(s.deployments) + ". In another terminal:")
		command("status", "list the deployments")
	case len(s.models) > 0:
		say("Models: " + cmdutil.JoinFew(s.models) + ". In another terminal:")
		command("nodes", "list the machines")
		command(fmt.Sprintf("deploy %s --model %s --wait", deployspec.DeploymentName(s.models[0]), diagnose.Quote(runtime.GOOS, s.models[0])), "")
	case s.folders && len(s.nodes) > 0:
		say("No model yet: put .safetensors or .gguf files into your model folder.")
	case len(s.nodes) > 0:
		say("No model yet: restart this command with the folder of your models:")
		say("  --models DIR, or --comfyui DIR")
	}
	if len(s.nodes) > 0 && len(s.deployments)+len(s.models) == 0 {
		say("To try the built-in demo model, run this in another terminal:")
		command(`run distorch_demo --prompt "large red circle on blue"`, "")
	}
	say("To see the cluster in a browser:")
	command("open", "")
	if s.hasEndpoint {
		say("To make images through the endpoint, add a running ComfyUI and send a workflow:")
		command("comfy add http://127.0.0.1:8188", "")
		command("comfy submit workflow.json --out images", "")
	} else {
		say("To use ComfyUI, install the node pack, restart ComfyUI and paste in a token:")
		say("  distorch comfy install " + cmp.Or(s.comfyUI, cmdutil.ComfyUIExample))
		command("token create --client comfyui", "")
	}
	if host, _, err := net.SplitHostPort(s.coordinator); err == nil && address.Local(host) {
		say("Other machines cannot connect yet. To allow that, restart this command with:")
		say("  --address " + cmp.Or(s.ip, "IP"))
	} else {
		say("To add a machine, create a token here, copy the file and start an agent there:")
		command("token create --out token.txt", "")
		say("  " + cmdutil.AgentJoinCommand("token.txt"))
		say("  " + cmdutil.ComfyUIHint)
	}
	say("Press Ctrl-C to stop. To start distorch at boot, run\n`distorch service install " + s.service + "` with the same flags.")
	return b.String()
}

// ownIP returns one of this machine's IP addresses, or "" if it has none.
func ownIP() string {
	m, err := address.This()
	if numbers := m.Numbers(); err == nil && len(numbers) > 0 {
		return numbers[0].String()
	}
	return ""
}
